//! Clients that follow the retry rules of the guide, and check their responses.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::{Body, to_bytes},
    http::{Request, StatusCode, header::RETRY_AFTER},
};
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use uuid::Uuid;

use super::shop::{PLAIN, confirmation};
use crate::Outcome;

/// How long a client keeps trying.
const PATIENCE: Duration = Duration::from_secs(30);

/// The pause before a retry. It is also the `Retry-After` of the layer's rejections.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The pause between a new key's response and the next new key.
const NEW_KEY_PAUSE: Duration = Duration::from_millis(250);

/// What the clients of a burst have seen.
#[derive(Default)]
pub struct Burst {
    /// The time until the last client was served, or gave up.
    pub took: Duration,
    /// The longest time that a new key took meanwhile.
    pub new_key_wait: Duration,
    pub retries: usize,
    pub unserved: usize,
}

/// What one client has seen.
struct Client {
    is_served: bool,
    retries: usize,
    ended: Instant,
}

/// Starts a client for each key. Until they have all ended, one more client sends new keys.
pub async fn send_burst(app: &Router, path: &'static str, keys: &[Uuid]) -> Outcome<Burst> {
    let start = Instant::now();
    let mut burst = Burst::default();
    let mut tasks = pin!(try_join_all(keys.iter().map(|key| tokio::spawn(order(app.clone(), path, *key)))));
    let clients = loop {
        let sent = Instant::now();
        // It is a task too, so that it queues behind the burst.
        let newcomer = tokio::spawn(order(app.clone(), PLAIN, Uuid::new_v4())).await??;
        burst.new_key_wait = burst.new_key_wait.max(newcomer.ended - sent);
        burst.unserved += usize::from(!newcomer.is_served);
        if let Ok(clients) = timeout(NEW_KEY_PAUSE, &mut tasks).await {
            break clients?;
        }
    };
    for client in clients {
        let client = client?;
        burst.took = burst.took.max(client.ended - start);
        burst.retries += client.retries;
        burst.unserved += usize::from(!client.is_served);
    }
    Ok(burst)
}

/// Starts a client for each key, and fails unless all of them are served.
pub async fn send_all(app: &Router, path: &'static str, keys: &[Uuid]) -> Outcome<()> {
    for client in try_join_all(keys.iter().map(|key| tokio::spawn(order(app.clone(), path, *key)))).await? {
        if !client?.is_served {
            return Err("a client has given up before the measurement".into());
        }
    }
    Ok(())
}

/// Sends an order until it is confirmed, or the client's patience ends. Any other final response is an error.
async fn order(app: Router, path: &'static str, key: Uuid) -> Outcome<Client> {
    let mut retries = 0;
    let served = timeout(PATIENCE, send_until_confirmed(app, path, key, &mut retries)).await;
    let is_served = served.is_ok();
    if let Ok(Err(error)) = served {
        return Err(error);
    }
    Ok(Client { is_served, retries, ended: Instant::now() })
}

async fn send_until_confirmed(app: Router, path: &str, key: Uuid, retries: &mut usize) -> Outcome<()> {
    let order = key.to_string();
    loop {
        let request = Request::post(path).header("idempotency-key", &order).body(Body::from(order.clone()))?;
        let (head, body) = app.clone().oneshot(request).await?.into_parts();
        let body = to_bytes(body, usize::MAX).await?;
        if head.status == StatusCode::OK && body == confirmation(&order) {
            return Ok(());
        }
        let is_retryable = head.status.is_server_error() || head.headers.contains_key(RETRY_AFTER);
        if !is_retryable || head.headers.contains_key("idempotent-replayed") {
            return Err(format!("a response that was not expected: {} {body:?}", head.status).into());
        }
        *retries += 1;
        sleep(RETRY_PAUSE).await;
    }
}
