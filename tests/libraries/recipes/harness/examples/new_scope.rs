example!();

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    use tower_idempotency::{Attempt, MemoryStore, Ran};
    let store = std::sync::Arc::new(MemoryStore::new());
    let once = Once::new(store.clone());
    let work = async |attempt: Attempt| anyhow::Ok(attempt.number());
    once.key("orders", "finished").run(work).await?;
    once.key("orders", "interrupted").run(async |_| Err::<u32, _>("timeout")).await.unwrap_err();
    for (customer, text, expected) in [
        (1, "finished", Ran::Earlier(1)),
        (1, "interrupted", Ran::Now(2)),
        (1, "new", Ran::Now(1)),
        (2, "new", Ran::Now(1)),
        (1, "new", Ran::Earlier(1)),
    ] {
        assert_eq!(key(&once, &store, customer, text).await?.run(work).await?, expected, "{text}");
    }
    Ok(())
}
