//! Cancels each store call at each of its await points.

use std::{future::poll_fn, task::Poll, time::Duration};

use support::calls::{self, DAY, LONG, answer, claim, id};
use tower_idempotency::{
    Store,
    store::{Claim, Filter, Inspect, Lease, RecordId, Token},
};

pub(super) const CALLS: [&str; 8] = ["claim", "take over", "renew", "complete", "release", "look up", "purge", "list"];

/// Makes a call on a record that was claimed before, and whose lease is over.
pub(super) async fn call(name: &str, store: &dyn Inspect, id: &RecordId, token: Token) {
    match name {
        "claim" => drop(store.claim(&calls::id(&format!("new-{}", id.key().as_str())), &claim()).await),
        "take over" => drop(store.claim(id, &claim().replacing(token)).await),
        "renew" => drop(store.renew(id, token, LONG, None).await),
        "complete" => drop(store.complete(id, token, &answer("done"), DAY).await),
        "release" => drop(store.release(id, token).await),
        "look up" => drop(store.lookup(id).await),
        "purge" => drop(store.purge(10).await),
        "list" => drop(store.list(&Filter::new(), None, 10).await),
        _ => unreachable!("there is no call {name}"),
    }
}

/// Makes each call again and again, and drops it at its first await, at its second, and so on, until it gets to its end.
pub(super) async fn drop_at_every_await(
    names: &[&str],
    store: &dyn Store,
    call: impl AsyncFn(&str, &RecordId, Token),
    application_works: impl AsyncFn(&str),
) {
    for name in names {
        for awaits in 1.. {
            let (id, token) = claimed(store, &format!("{name}-{awaits}").replace(' ', "-")).await;
            let mut call = Box::pin(call(name, &id, token));
            let mut left = awaits;
            let has_ended = poll_fn(|context| {
                left -= 1;
                match call.as_mut().poll(context) {
                    Poll::Ready(()) => Poll::Ready(true),
                    Poll::Pending if left == 0 => Poll::Ready(false),
                    Poll::Pending => Poll::Pending,
                }
            });
            let has_ended = has_ended.await;
            drop(call);
            application_works(&format!("after `{name}` was dropped at await {awaits}")).await;
            if has_ended {
                break;
            }
        }
    }
}

/// Claims a key whose lease is over at once, and one that can be purged.
pub(super) async fn claimed(store: &dyn Store, key: &str) -> (RecordId, Token) {
    let over = |unsettled| {
        let lease = Lease { term: Duration::ZERO, unsettled };
        Claim::new(Token::random(), claim().fingerprint, lease)
    };
    let (gone, kept) = (over(Duration::ZERO), over(DAY));
    let _gone = store.claim(&id(&format!("gone-{key}")), &gone).await.unwrap();
    let _kept = store.claim(&id(key), &kept).await.unwrap();
    (id(key), kept.token)
}
