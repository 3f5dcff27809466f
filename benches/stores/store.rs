//! The stores, and the servers that are compared on each.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    extract::State,
    http::HeaderMap,
    response::Response,
    routing::{MethodRouter, post},
};
use redis::{
    IntoConnectionInfo,
    aio::{ConnectionManager, ConnectionManagerConfig},
    io::tcp::TcpSettings,
};
use tower_idempotency::{IdempotencyLayer, MemoryStore, RedisStore, Store};

use crate::{
    Outcome,
    charge::{Failed, again, charge, created},
    sql,
};

/// The servers that are compared, each with its name.
pub type Servers = Vec<(&'static str, MethodRouter)>;

/// The number of the baseline among the [`servers`].
pub const BASELINE: usize = 1;

pub fn servers(store: impl Store, by_hand: MethodRouter) -> Servers {
    let bare = post(async |body: String| created(charge(&body)));
    let layer = IdempotencyLayer::new(store);
    vec![("bare axum", bare.clone()), ("the baseline", by_hand), ("this layer", bare.layer(layer))]
}

/// Makes an empty database at this address, and opens it. `server` is the number of the one that will be measured.
pub async fn open(url: &str, pool: u32, server: Option<usize>) -> Outcome<Servers> {
    match url.split_once(':') {
        Some(("memory", _)) => Ok(in_memory()),
        Some(("sqlite", file)) => sql::sqlite::open(file, pool, server).await,
        Some(("postgres", _)) => sql::postgres::open(url, pool, server).await,
        Some(("mysql", _)) => sql::mysql::open(url, pool, server).await,
        _ => in_redis(url).await,
    }
}

fn in_memory() -> Servers {
    servers(MemoryStore::new().max_records(4_000_000), post(by_hand_in_memory).with_state(Responses::default()))
}

/// The responses by key; `None` while the first request runs.
type Responses = Arc<Mutex<HashMap<String, Option<String>>>>;

async fn by_hand_in_memory(
    State(responses): State<Responses>,
    headers: HeaderMap,
    body: String,
) -> Result<Response, Failed> {
    let key = headers["idempotency-key"].to_str()?;
    let lock = || responses.lock().expect("nothing panics under the lock");
    match lock().entry(key.to_owned()) {
        Entry::Occupied(stored) => return Ok(again(stored.get().clone())),
        Entry::Vacant(place) => place.insert(None),
    };
    let response = charge(&body);
    lock().insert(key.to_owned(), Some(response.clone()));
    Ok(created(response))
}

async fn in_redis(url: &str) -> Outcome<Servers> {
    let connection = empty_redis(url).await?;
    let store = RedisStore::connect(url).await?;
    Ok(servers(store, post(by_hand_in_redis).with_state(connection)))
}

/// Empties the server, and returns a connection for a baseline. It has `TCP_NODELAY`, as the store's connection has.
pub async fn empty_redis(url: &str) -> Outcome<ConnectionManager> {
    let address = url.into_connection_info()?.set_tcp_settings(TcpSettings::default().set_nodelay(true));
    // A disk that is busy with the log makes Redis wait for longer than the half second that is usual.
    let config = ConnectionManagerConfig::new().set_response_timeout(Some(Duration::from_secs(10)));
    let mut connection = ConnectionManager::new_with_config(redis::Client::open(address)?, config).await?;
    redis::cmd("FLUSHALL").exec_async(&mut connection).await?;
    Ok(connection)
}

async fn by_hand_in_redis(
    State(mut connection): State<ConnectionManager>,
    headers: HeaderMap,
    body: String,
) -> Result<Response, Failed> {
    const DAY: u32 = 86_400;
    let key = headers["idempotency-key"].to_str()?;
    let mut insert = redis::cmd("SET");
    insert.arg(key).arg("").arg("NX").arg("GET").arg("EX").arg(DAY);
    let stored: Option<String> = insert.query_async(&mut connection).await?;
    if let Some(stored) = stored {
        return Ok(again(Some(stored).filter(|stored| !stored.is_empty())));
    }
    let response = charge(&body);
    redis::cmd("SET").arg(key).arg(&response).arg("EX").arg(DAY).exec_async(&mut connection).await?;
    Ok(created(response))
}
