//! What a transactional store reports to its `TransactionMonitor` decides how the run ends.

use support::prelude::*;
use tower_idempotency::{Once, store::TransactionMonitor};

/// The handler's error may only mean that it could not read its data, so the client has to retry.
#[tokio::test(start_paused = true)]
async fn an_error_after_a_failed_begin_is_replaced_by_a_503_although_the_transaction_was_never_used() {
    for (has_failed, status) in [(false, 422), (true, 503)] {
        let layer = IdempotencyLayer::transactional(Ledger::new()).recommended().scope(|_| Some("tenant".into()));
        let answer = call(&layer, "k", move |mut request| async move {
            TransactionMonitor::of(request.extensions_mut()).set_failed(has_failed);
            Ok(Response::builder().status(422).body(Full::default()).unwrap())
        });
        assert_eq!(answer.await.unwrap().status, status);
    }
}

/// After a rollback of the outer transaction, a retry would skip the nested run and lose its writes.
#[tokio::test(start_paused = true)]
async fn a_nested_run_with_a_transaction_of_its_own_cannot_commit_writes_in_the_outer_one() {
    for uses_outer in [false, true] {
        let ledger = Ledger::new();
        let once = Once::transactional(ledger.clone());
        let nested = once.clone();
        let outcome = once.key("orders", "outer").run(async move |outer: Attempt| {
            let write = async move |own: Attempt| {
                if uses_outer { outer } else { own }.transaction::<Pen>().map(|pen| pen.write("booked"))
            };
            nested.key("orders", "nested").run(write).await.map(drop)
        });
        assert_eq!(outcome.await.is_ok(), !uses_outer);
        assert_eq!(ledger.entries().is_empty(), uses_outer);
    }
}
