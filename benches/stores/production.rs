//! The layer with `recommended` and `scope_from`, the crate `idempotent`, and the usual flow by hand.
//!
//! Each of them scopes keys by user, hashes the request and stores the response.

use axum::{
    Extension,
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::{StatusCode, request::Parts},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, post},
};
use idempotent::{memory::MemoryStore as PeerMemory, middleware::IdempotencyLayer as PeerLayer, valkey::ValkeyStore};
use redis::aio::ConnectionManager;
use sha2::{Digest, Sha256};
use sqlx::{PgPool, query};
use tower_idempotency::{
    EncryptedStore, EncryptionKeys, IdempotencyLayer, MemoryStore, PostgresStore, RedisStore, Store,
};

use crate::{
    Outcome,
    charge::{Failed, charge, created},
    database::Kind,
    sql,
    store::empty_redis,
};

const UNPROTECTED: &str = "without protection";
const BY_HAND: &str = "the baseline";
const PEER: &str = "the crate idempotent";
const LAYER: &str = "this layer, with recommended and scope_from";
const ENCRYPTED: &str = "the same with encryption";

const LIMIT: usize = 2 << 20;
const DAY: u32 = 86_400;

const TABLES: &str = "
    create table comments (id bigserial primary key, body text not null);
    create table by_hand (
        user_id bigint, name text, hash bytea not null, status int2, body bytea,
        created_at timestamptz not null default now(), primary key (user_id, name)
    );
    create index on by_hand (created_at)";

/// What the handler does on PostgreSQL before it responds.
#[derive(Clone, Copy)]
pub enum Work {
    InsertRow,
    Nothing,
}

/// What authentication has added to the request.
#[derive(Clone, Copy)]
struct UserId(i64);

/// What a baseline knows about a request.
struct Identity {
    user: i64,
    key: String,
    hash: [u8; 32],
}

/// Names the servers that are compared on a store. `idempotent` has no SQL store.
pub fn names(store: Kind) -> Vec<&'static str> {
    match store {
        Kind::Memory => vec![UNPROTECTED, PEER, LAYER, ENCRYPTED],
        Kind::Redis => vec![UNPROTECTED, BY_HAND, PEER, LAYER, ENCRYPTED],
        Kind::Postgres | Kind::Mysql | Kind::Sqlite => vec![UNPROTECTED, BY_HAND, LAYER, ENCRYPTED],
    }
}

/// Makes an empty database at this address, and returns the server with this number among [`names`].
pub async fn open(url: &str, pool: u32, number: usize, work: Work) -> Outcome<MethodRouter> {
    let route = post(async |body: String| created(charge(&body)));
    let route = match url.split_once(':') {
        Some(("memory", _)) => in_memory(route, names(Kind::Memory)[number])?,
        Some(("redis", _)) => on_redis(route, url, names(Kind::Redis)[number]).await?,
        _ => on_postgres(route, url, pool, names(Kind::Postgres)[number], work).await?,
    };
    Ok(route.layer(Extension(UserId(7))))
}

fn guard(route: MethodRouter, store: impl Store, name: &str) -> MethodRouter {
    if name == ENCRYPTED {
        let store = EncryptedStore::new(store, EncryptionKeys::new(1, [7; 32]));
        route.layer(recommended(store))
    } else {
        route.layer(recommended(store))
    }
}

fn recommended<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).recommended().scope_from((), |Extension(UserId(id))| id)
}

fn user_of(head: &Parts) -> Option<String> {
    head.extensions.get().map(|UserId(id)| id.to_string())
}

fn in_memory(route: MethodRouter, name: &str) -> Outcome<MethodRouter> {
    Ok(match name {
        UNPROTECTED => route,
        PEER => route.layer(PeerLayer::new(PeerMemory::builder().try_build()?).scope(user_of)),
        _ => guard(route, MemoryStore::new().max_records(4_000_000), name),
    })
}

async fn on_redis(route: MethodRouter, url: &str, name: &str) -> Outcome<MethodRouter> {
    let connection = empty_redis(url).await?;
    Ok(match name {
        UNPROTECTED => route,
        BY_HAND => route.layer(from_fn_with_state(connection, by_hand_on_redis)),
        PEER => {
            route.layer(PeerLayer::new(ValkeyStore::with_url(url).prefix("peer").try_build().await?).scope(user_of))
        }
        _ => guard(route, RedisStore::connect(url).await?, name),
    })
}

async fn on_postgres(route: MethodRouter, url: &str, size: u32, name: &str, work: Work) -> Outcome<MethodRouter> {
    let pool = sql::postgres::pool(url, size, matches!(name, UNPROTECTED | BY_HAND)).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    let route = match work {
        Work::InsertRow => post(add_comment).with_state(pool.clone()),
        Work::Nothing => route,
    };
    Ok(match name {
        UNPROTECTED => route,
        BY_HAND => route.layer(from_fn_with_state(pool, by_hand_on_postgres)),
        _ => {
            let store = PostgresStore::new(pool);
            store.migrate().await?;
            guard(route, store, name)
        }
    })
}

async fn add_comment(State(pool): State<PgPool>, body: String) -> Result<Response, Failed> {
    query("insert into comments (body) values ($1)").bind(&body).execute(&pool).await?;
    Ok(created(charge(&body)))
}

/// `SET NX GET`, and then `SET`. Like the other baseline, it has no lease and no fencing, and only rejects a retry.
async fn by_hand_on_redis(
    State(mut connection): State<ConnectionManager>,
    request: Request,
    next: Next,
) -> Result<Response, Failed> {
    let (Identity { user, key, hash }, request) = identify(request).await?;
    let name = format!("{user}:{key}");
    let mut claim = redis::cmd("SET");
    claim.arg(&name).arg(&hash[..]).arg("NX").arg("GET").arg("EX").arg(DAY);
    if claim.query_async::<Option<Vec<u8>>>(&mut connection).await?.is_some() {
        return Ok(StatusCode::CONFLICT.into_response());
    }
    let (body, response) = buffer(next.run(request).await).await?;
    let record = [&hash[..], response.status().as_str().as_bytes(), &body].concat();
    redis::cmd("SET").arg(&name).arg(record).arg("EX").arg(DAY).exec_async(&mut connection).await?;
    Ok(response)
}

/// An insert, and then an update.
async fn by_hand_on_postgres(State(pool): State<PgPool>, request: Request, next: Next) -> Result<Response, Failed> {
    let (Identity { user, key, hash }, request) = identify(request).await?;
    let claim = query("insert into by_hand (user_id, name, hash) values ($1, $2, $3) on conflict do nothing");
    if claim.bind(user).bind(&key).bind(&hash[..]).execute(&pool).await?.rows_affected() == 0 {
        return Ok(StatusCode::CONFLICT.into_response());
    }
    let (body, response) = buffer(next.run(request).await).await?;
    let complete = query("update by_hand set status = $3, body = $4 where user_id = $1 and name = $2");
    let status = i16::try_from(response.status().as_u16())?;
    complete.bind(user).bind(&key).bind(status).bind(&body[..]).execute(&pool).await?;
    Ok(response)
}

async fn identify(request: Request) -> Result<(Identity, Request), Failed> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, LIMIT).await?;
    let hash = Sha256::new().chain_update(head.method.as_str()).chain_update(head.uri.path()).chain_update(&body);
    let UserId(user) = *head.extensions.get().expect("an outer layer has added it");
    let key = head.headers["idempotency-key"].to_str()?.to_owned();
    Ok((Identity { user, key, hash: hash.finalize().into() }, Request::from_parts(head, body.into())))
}

async fn buffer(response: Response) -> Result<(Bytes, Response), Failed> {
    let (head, body) = response.into_parts();
    let body = to_bytes(body, LIMIT).await?;
    Ok((body.clone(), Response::from_parts(head, Body::from(body))))
}
