//! An apalis job. apalis repeats a job if it fails or its worker dies. `book` stands for your work.
//!
//! Pass the `Once` to `WorkerBuilder::data`, and also a `Scope` that names the queue, such as `Scope::new("invoices")`,
//! because two queues can have tasks with the same ID.
//!
//! After an error or a crash, a `Once` runs `book` again. If that would do harm, make the `Once` resumable, and call
//! `book` in a step or a commit.

use apalis::prelude::*;
use tower_idempotency::{Once, Scope};

async fn send_invoice(
    item: String,
    id: TaskId,
    once: Data<Once>,
    queue: Data<Scope>,
) -> Result<(), BoxDynError> {
    let run = once.key_from((*queue).clone(), id).run(async move |_| book(item).await);
    // In a task, a panic fails only this job, instead of ending the worker.
    tokio::spawn(run).await??;
    Ok(())
}
