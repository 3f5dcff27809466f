//! The service of the bad day, and the earlier instances that leave its records.

use std::{
    collections::HashMap,
    future::pending,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use axum::{Router, extract::State, routing::post};
use futures_util::future::try_join_all;
use tokio::sync::Semaphore;
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, StepError, Store,
    store::{Fenced, Lease, RecordId},
};
use uuid::Uuid;

use super::clients;
use crate::{Outcome, charge::Failed};

pub const PLAIN: &str = "/plain";
pub const RESUMABLE: &str = "/resumable";

const SCOPE: &str = "shop";

const HOUR: Duration = Duration::from_secs(60 * 60);

/// The retention of the keys that expire.
pub const SHORT_RETENTION: Duration = Duration::from_secs(1);

/// A gateway that counts the charges of each order. It does not deduplicate them.
#[derive(Clone, Default)]
pub struct Charges(Arc<Mutex<HashMap<String, u32>>>);

impl Charges {
    fn counts(&self) -> MutexGuard<'_, HashMap<String, u32>> {
        self.0.lock().expect("nothing panics under the lock")
    }

    fn charge(&self, order: &str) -> String {
        *self.counts().entry(order.to_owned()).or_default() += 1;
        confirmation(order)
    }

    pub fn has(&self, key: &Uuid) -> bool {
        self.counts().contains_key(&key.to_string())
    }

    pub fn check_none_is_repeated(&self) -> Outcome<()> {
        let repeated = self.counts().values().filter(|count| **count > 1).count();
        if repeated > 0 {
            return Err(format!("{repeated} orders were charged more than once").into());
        }
        Ok(())
    }
}

/// Returns the body of the response to an order.
pub fn confirmation(order: &str) -> String {
    format!("charged {order}")
}

/// Returns an instance with a plain and a resumable route, which have their default times and limits.
pub fn app(store: Arc<dyn Store>, charges: &Charges) -> Router {
    let plain = post(pay).layer(layer(Arc::clone(&store)));
    let resumable = post(pay_in_a_step).layer(layer(store).resumable());
    Router::new().route(PLAIN, plain).route(RESUMABLE, resumable).with_state(charges.clone())
}

/// Returns a layer without background tasks. A purge would remove the expired keys before their clients arrive.
fn layer(store: Arc<dyn Store>) -> IdempotencyLayer<Arc<dyn Store>> {
    IdempotencyLayer::new(store).recommended().scope(|_| Some(SCOPE.into())).without_purge().without_search()
}

async fn pay(State(charges): State<Charges>, order: String) -> String {
    charges.charge(&order)
}

async fn pay_in_a_step(State(charges): State<Charges>, attempt: Attempt, order: String) -> Result<String, Failed> {
    let charged: Result<String, StepError<std::io::Error>> =
        attempt.step("charge", async |_| Ok(charges.charge(&order))).await;
    Ok(charged?)
}

/// Sends each key to a resumable handler, and returns when all handlers hang after their charge.
pub async fn charge_and_hang(store: Arc<dyn Store>, keys: &[Uuid], charges: &Charges) -> Outcome<()> {
    let hanging = Arc::new(Semaphore::new(0));
    let handler = {
        let hanging = Arc::clone(&hanging);
        async move |charges: State<Charges>, attempt: Attempt, order: String| -> Result<String, Failed> {
            pay_in_a_step(charges, attempt, order).await?;
            hanging.add_permits(1);
            pending().await
        }
    };
    let route = post(handler).layer(layer(store).resumable().lease(HOUR).store_timeout(HOUR));
    let app = Router::new().route(RESUMABLE, route).with_state(charges.clone());
    tokio::select! {
        _ = hanging.acquire_many(u32::try_from(keys.len())?) => Ok(()),
        sent = clients::send_all(&app, RESUMABLE, keys) => {
            sent?;
            Err("the handlers have responded before the crash".into())
        }
    }
}

/// Ends the leases of a crashed instance, so that the benchmark need not wait for that.
pub async fn end_leases(store: &dyn Store, keys: &[Uuid]) -> Outcome<()> {
    let end_lease = async |key: &Uuid| -> Outcome<()> {
        let id = RecordId::new(SCOPE.into(), IdempotencyKey::new(&key.to_string())?);
        let record = store.lookup(&id).await?.ok_or("the crash has left no record")?;
        match store.renew(&id, record.token, Lease { term: Duration::ZERO, unsettled: HOUR }, None).await? {
            Fenced::Applied => Ok(()),
            Fenced::Lost => Err("a record has changed after the crash".into()),
        }
    };
    for group in keys.chunks(250) {
        try_join_all(group.iter().map(end_lease)).await?;
    }
    Ok(())
}

/// Stores a response for each key, which expires soon.
pub async fn store_briefly(store: Arc<dyn Store>, keys: &[Uuid], charges: &Charges) -> Outcome<()> {
    let route = post(pay).layer(layer(store).retention(SHORT_RETENTION).store_timeout(HOUR));
    clients::send_all(&Router::new().route(PLAIN, route).with_state(charges.clone()), PLAIN, keys).await
}
