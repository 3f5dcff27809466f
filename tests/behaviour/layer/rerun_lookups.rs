//! In plain mode, a rerun reads its record only if the earlier attempts' steps matter for its response.

use support::prelude::*;

#[tokio::test]
async fn only_an_error_that_is_stored_by_its_status_makes_a_rerun_read_its_record() {
    let head = |status: u16| Response::builder().status(status);
    for (head, lookups) in [(head(201), 0), (head(429), 0), (head(402).extension(Outcome::Done), 0), (head(402), 1)] {
        let (store, layer) = faulty();
        interrupt(&layer, "k").await;
        let before = store.calls(Operation::Lookup);
        let response = head.body(Full::default()).unwrap();
        let answer = call(&layer, "k", move |_| std::future::ready(Ok(response.clone()))).await.unwrap();
        assert_eq!(store.calls(Operation::Lookup) - before, lookups, "{answer:?}");
    }
}
