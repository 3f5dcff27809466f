//! The scan reports a record whose steps it cannot read for as long as that record is abandoned.

use support::log::Log;
use tower::Layer;
use tower_idempotency::{EncryptedStore, EncryptionKeys};

use super::app::*;

#[tokio::test(start_paused = true)]
async fn an_unreadable_record_is_reported_once_an_hour_until_a_retry_finishes_it() {
    let (log, _guard) = Log::start();
    let store = Arc::new(MemoryStore::new());
    let encrypted: Arc<dyn Store> = Arc::new(EncryptedStore::new(store.clone(), EncryptionKeys::new(1, [7; 32])));
    let serving = rerunning(encrypted).recommended().without_search();
    assert_eq!(pay(&serving, "k").await.0, 504);
    let _scanning = layer(store).recommended().layer(());
    for (minutes, warnings) in [(4, 0), (3, 1), (50, 1), (10, 2)] {
        sleep(minutes * MINUTE).await;
        assert_eq!(log.events("steps_overdue", &["WARN", "records=1 "]).len(), warnings);
    }
    assert_eq!(pay(&serving, "k").await.0, 201);
    sleep(2 * HOUR).await;
    assert_eq!(log.events("steps_overdue", &[]).len(), 2);
}
