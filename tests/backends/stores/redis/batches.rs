//! A store that waits for replicas sends its writes in batches, which changes no outcome.

use futures_util::{FutureExt, future::join_all};

use super::*;

/// A second release could not show whether the first one was applied.
#[tokio::test]
async fn a_release_whose_reply_is_lost_fails_and_is_not_resent_alone_or_in_a_batch() {
    let server = Server::start(&[]);
    let _replica = server.replica();
    let proxy = Proxy::before(server.address()).await;
    let plain = RedisStore::connect(("127.0.0.1", proxy.port())).await.unwrap();
    let waiting = plain.clone().wait_for_replicas(1, LONG.term, plain.new_connection());
    for (store, keys) in [(plain, &["alone"][..]), (waiting, &["one", "other"])] {
        let tokens = join_all(keys.iter().map(|key| claimed(&store, key))).await;
        proxy.lose_answers(1);
        let releases = keys.iter().zip(tokens).map(async |(key, token)| store.release(&id(key), token).await);
        let outcomes = join_all(releases).await;
        assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");
    }
}

#[tokio::test]
async fn a_claim_that_is_dropped_before_its_batch_is_sent_blocks_no_key() {
    let server = Server::start(&[]);
    let _replica = server.replica();
    let store = store(&server).await.wait_for_replicas(1, LONG.term, server.connect_patiently().await);
    assert!(store.claim(&id("dropped"), &claim()).now_or_never().is_none());
    claimed(&store, "later").await;
    claimed(&store, "dropped").await;
}

/// A claim that finds its own token counts as acquired.
#[tokio::test]
async fn a_repeated_claim_waits_for_the_replicas_too_but_the_claim_of_a_duplicate_does_not() {
    let server = Server::start(&[]);
    let store = store(&server).await.wait_for_replicas(1, Duration::from_millis(1), server.connect_patiently().await);
    let first = claim();
    for _ in 0..2 {
        assert!(store.claim(&id("k"), &first).await.unwrap_err().is_unavailable());
    }
    let duplicate = store.claim(&id("k"), &claim()).await.unwrap();
    assert!(matches!(duplicate, Claimed::Existing(record) if record.token == first.token));
}
