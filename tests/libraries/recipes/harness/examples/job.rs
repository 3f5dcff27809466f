async fn book(item: String) -> std::io::Result<u64> {
    assert_ne!(item, "panics");
    recipes_check::book(item).await
}

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    use tower_idempotency::MemoryStore;
    let once = Once::new(MemoryStore::new());
    // Two queues number their tasks alike.
    for queue in ["invoices", "reminders"] {
        let last = format!("the end of {queue}");
        let mut jobs = MemoryStorage::new();
        // The panic must not end the worker, and an earlier version of the recipe has done job 7003.
        once.key_from(queue, 7003).run(async |_| std::io::Result::Ok(1)).await?;
        for (id, item) in [(7000, "panics"), (7001, queue), (7001, queue), (7003, queue), (7002, &last)] {
            jobs.push_task(TaskBuilder::new(item.to_owned()).task_id(TaskId::from_int(id)).build()).await?;
        }
        let scope = tower_idempotency::Scope::new(queue);
        let worker = WorkerBuilder::new(queue).backend(jobs).data(once.clone()).data(scope).build(send_invoice);
        tokio::select! {
            ended = worker.run() => ended?,
            _ = async { (recipes_check::booked(queue).await, recipes_check::booked(&last).await) } => {}
        }
        assert_eq!(recipes_check::bookings(queue), 1);
    }
    Ok(())
}
