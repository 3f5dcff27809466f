//! An apalis job. apalis repeats a job if it fails or its worker dies. `book` stands for your work.
//!
//! Pass the `Once` to `WorkerBuilder::data`. This is plain mode, so after a crash `book` can run again. If that would
//! do harm, make the `Once` resumable, and call `book` in a step or a commit.

use apalis::prelude::*;
use tower_idempotency::Once;

async fn send_invoice(
    item: String,
    id: TaskId,
    once: Data<Once>,
) -> Result<(), BoxDynError> {
    once.key_from("invoices", id).run(async move |_| book(item).await).await?;
    Ok(())
}
