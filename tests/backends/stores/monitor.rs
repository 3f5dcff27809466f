//! What a transactional store reports to its `TransactionMonitor` decides how the run ends.

use support::prelude::*;
use tower_idempotency::store::TransactionMonitor;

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
