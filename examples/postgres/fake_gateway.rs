//! A fake payment gateway, which your own shop does not need. It keeps its ledger in
//! the schema `gateway`, so the ledger survives a crash. It follows these rules of
//! Stripe's API v1:
//!
//! * It validates the API key and the form first, and does not store those rejections.
//! * It stores any other reply to a key for 24 hours, even a 400 or 500, and marks its
//!   replays. A key with other fields gets 400, and one that is in use gets 409.
//! * A debit needs a mandate, and BLIK rejects one. A payment that may redirect needs a
//!   `return_url`.
//! * Its search is an hour behind, as Stripe's can be in an outage. Its list is not.
//! * Its list has pages, which start with the newest intent and hold 10 by default.
//! * Without `Stripe-Version`, it uses the account's version, which here is very old.
//! * A client secret can pay its intent, even after a failure, until cancellation.
//! * It signs its events, and delivers each twice, in any order. It retries a delivery
//!   until the webhook responds with a 2xx.
//!
//! The payment method determines what the gateway does:
//!
//! * `pm_card` and `pm_blik` charge immediately.
//! * `pm_declined` and `pm_bank_closed` decline immediately.
//! * `pm_3ds` asks for a 3-D Secure challenge. To pass it, run `curl URL/challenge -d
//!   passed=true -d client_secret=SECRET`. The example prints the gateway's URL at
//!   startup.
//! * `pm_bank` and `pm_bank_empty` respond with "processing". Later, `pm_bank` succeeds
//!   and `pm_bank_empty` fails.
//! * `pm_slow` charges, but delays its first reply by a minute, so you have time to
//!   kill the shop.
//! * `pm_error` and `pm_error_unpaid` respond with 500 every time. Only `pm_error`
//!   charges.
//! * Any other method is rejected as invalid.
//!
//! Add a suffix, as in `pm_card-2`, to get another token for the same method. The table
//! `gateway.intents` is the ledger.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Form, Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::get, routing::post};
use hmac::Mac;
use serde_json::{Value, json};
use sqlx::{PgConnection, PgPool, query, query_as, query_scalar, raw_sql};
use tokio::{net::TcpListener, time::sleep};
use tower_idempotency::PostgresStore;
use uuid::Uuid;

use crate::{AnyError, Result, gateway::API_KEY, webhook::mac};

const DECLINED: &str = "requires_payment_method";
const CHALLENGED: &str = "requires_action";
const INVALID: &str = "invalid_request_error";

/// Each payment method, the status of its reply, and the states of its payment. A token
/// such as `pm_card-2` is another token for the same method.
const METHODS: [(&str, u16, &[&str]); 10] = [
    ("pm_card", 200, &["succeeded"]),
    ("pm_blik", 200, &["succeeded"]),
    ("pm_declined", 402, &[DECLINED]),
    ("pm_3ds", 200, &[CHALLENGED]),
    ("pm_bank", 200, &["processing", "succeeded"]),
    ("pm_bank_empty", 200, &["processing", DECLINED]),
    ("pm_bank_closed", 400, &[DECLINED]),
    // The first reply for this method takes a minute.
    ("pm_slow", 200, &["succeeded"]),
    ("pm_error", 500, &["succeeded"]),
    ("pm_error_unpaid", 500, &[]),
];

type Fields = BTreeMap<String, String>;
type Reply = (StatusCode, String);

/// Starts the gateway, and returns its URL.
pub(crate) async fn start(database: &str, webhook: String) -> Result<String> {
    let pool = PgPool::connect_with(PostgresStore::options(database)?).await?;
    raw_sql(include_str!("fake_gateway.sql")).execute(&pool).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let routes = Router::new()
        .route("/v1/payment_intents", post(create).get(list))
        .route("/v1/payment_intents/search", get(search))
        .route("/v1/payment_intents/{id}", get(retrieve))
        .route("/v1/payment_intents/{id}/cancel", post(cancel))
        .route("/challenge", post(challenge));
    tokio::spawn(axum::serve(listener, routes.with_state(pool.clone())).into_future());
    let http = reqwest::Client::builder().timeout(Duration::from_secs(5)).build()?;
    tokio::spawn(async move {
        loop {
            if !deliver(&pool, &http, &webhook).await.is_ok_and(|was_due| was_due) {
                sleep(Duration::from_millis(200)).await;
            }
        }
    });
    Ok(url)
}

async fn create(
    State(pool): State<PgPool>,
    headers: HeaderMap,
    Form(fields): Form<Fields>,
) -> Result<Response, AnyError> {
    if let Some(rejection) = check_access(&pool, &headers).await? {
        return Ok(rejection.into_response());
    }
    if let Some((name, _)) = fields.iter().find(|(_, value)| value.is_empty()) {
        return Ok(error(400, INVALID, &format!("{name} is empty")).into_response());
    }
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let key = header("idempotency-key").map_or(Uuid::new_v4().into(), str::to_owned);
    let mut tx = pool.begin().await?;
    let lock =
        query_scalar("select pg_try_advisory_xact_lock(hashtextextended($1, 0))");
    if !lock.bind(&key).fetch_one(&mut *tx).await? {
        return Ok(error(409, "idempotency_error", "key in use").into_response());
    }
    let forget = "delete from gateway.keys where created < now() - interval '24 h'";
    query(forget).execute(&mut *tx).await?;
    let sent = json!(fields).to_string();
    let find = "select fields, status, body from gateway.keys where key = $1";
    let stored = query_as::<_, (String, i32, String)>(find).bind(&key);
    match stored.fetch_optional(&mut *tx).await? {
        Some((first, ..)) if first != sent => {
            return Ok(error(400, "idempotency_error", "other fields").into_response());
        }
        Some((_, status, body)) => {
            let status = StatusCode::from_u16(status.try_into()?)?;
            let mark = [("idempotent-replayed", "true")];
            return Ok((status, mark, body).into_response());
        }
        None => {}
    }
    let (status, mut body) = charge(&mut tx, &fields).await?;
    if header("stripe-version").is_none() {
        body = body.replace(CHALLENGED, "requires_source_action");
    }
    let save = query("insert into gateway.keys values ($1, $2, $3, $4)").bind(&key);
    let save = save.bind(sent).bind(i32::from(status.as_u16())).bind(&body);
    save.execute(&mut *tx).await?;
    tx.commit().await?;
    if fields.get("payment_method").is_some_and(|it| it.starts_with("pm_slow")) {
        sleep(Duration::from_secs(60)).await;
    }
    Ok((status, body).into_response())
}

/// Rejects a wrong API key, and each call while `gateway.rejections` has a row.
async fn check_access(pool: &PgPool, head: &HeaderMap) -> sqlx::Result<Option<Reply>> {
    if head.get("authorization").is_none_or(|it| *it != format!("Bearer {API_KEY}")) {
        return Ok(Some(error(401, INVALID, "wrong API key")));
    }
    let find = query_as::<_, (i16, String)>("select * from gateway.rejections");
    let found = find.fetch_optional(pool).await?;
    Ok(found.map(|(code, message)| error(code.cast_unsigned(), INVALID, &message)))
}

/// Creates a payment and its events.
async fn charge(tx: &mut PgConnection, fields: &Fields) -> sqlx::Result<Reply> {
    let field = |name: &str| fields.get(name).map_or("", String::as_str);
    let mandate = |name| field(&format!("mandate_data[customer_acceptance]{name}"));
    let invalid = |message: &str| Ok(error(400, INVALID, message));
    let token = field("payment_method");
    let method = METHODS.into_iter().find(|it| token.split('-').next() == Some(it.0));
    let Some((_, mut code, mut states)) = method else {
        return invalid(&format!("no such payment method: {token}"));
    };
    let (Ok(amount @ 1..), "eur") = (field("amount").parse::<i64>(), field("currency"))
    else {
        return invalid("wrong amount or currency");
    };
    let has_mandate = mandate("[type]") == "online"
        && mandate("[online][ip_address]").parse::<std::net::IpAddr>().is_ok()
        && !mandate("[online][user_agent]").is_empty();
    if token.starts_with("pm_bank") && !has_mandate {
        return invalid("a debit needs mandate_data");
    }
    if token.starts_with("pm_blik") && !mandate("[type]").is_empty() {
        return invalid("a single BLIK payment takes no mandate_data");
    }
    let may_redirect = field("automatic_payment_methods[allow_redirects]") != "never";
    if may_redirect && field("return_url").is_empty() {
        return invalid("a redirect needs a return_url");
    }
    if states == [CHALLENGED] && field("error_on_requires_action") == "true" {
        code = 402;
        states = &[DECLINED];
    }
    let Some(first) = states.first() else {
        return Ok(error(code, "api_error", "internal error"));
    };
    let metadata = BTreeMap::from_iter(fields.iter().filter_map(|(name, value)| {
        Some((name.strip_prefix("metadata[")?.strip_suffix(']')?, value))
    }));
    let id = format!("pi_{}", Uuid::new_v4().simple());
    let insert = query("insert into gateway.intents values ($1, $2, $3, $4::jsonb)");
    let insert = insert.bind(&id).bind(first).bind(amount);
    insert.bind(json!(metadata).to_string()).execute(&mut *tx).await?;
    let intent = lock_intent(tx, &id).await?;
    publish(tx, "created", &intent, DECLINED).await?;
    for &status in states {
        publish(tx, event_of(status), &intent, status).await?;
    }
    Ok(match code {
        200 => reply(code, &intent),
        400 => error_about(code, INVALID, "payment_method_provider_decline", &intent),
        402 => error_about(code, "card_error", "card_declined", &intent),
        _ => error(code, "api_error", "internal error"),
    })
}

async fn retrieve(
    State(pool): State<PgPool>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Reply, AnyError> {
    Ok(match check_access(&pool, &headers).await? {
        Some(rejection) => rejection,
        None => reply(200, &lock_intent(&mut *pool.acquire().await?, &id).await?),
    })
}

async fn cancel(
    State(pool): State<PgPool>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Reply, AnyError> {
    Ok(match check_access(&pool, &headers).await? {
        Some(rejection) => rejection,
        None => advance(&pool, &id, "canceled").await?,
    })
}

/// Simulates the browser, which sends its `client_secret` and whether it has `passed`.
async fn challenge(
    State(pool): State<PgPool>,
    Form(fields): Form<Fields>,
) -> Result<Reply, AnyError> {
    let id = fields.get("client_secret").and_then(|it| it.strip_suffix("_secret_x"));
    let Some(id) = id else { return Ok(error(400, INVALID, "wrong client_secret")) };
    let has_passed = fields.get("passed").is_some_and(|it| it == "true");
    Ok(advance(&pool, id, if has_passed { "succeeded" } else { DECLINED }).await?)
}

/// Changes the status of an intent that waits for its customer.
async fn advance(pool: &PgPool, id: &str, status: &str) -> sqlx::Result<Reply> {
    let mut tx = pool.begin().await?;
    let mut intent = lock_intent(&mut tx, id).await?;
    if intent["status"] != CHALLENGED && intent["status"] != DECLINED {
        let code = "payment_intent_unexpected_state";
        return Ok(error_about(400, INVALID, code, &intent));
    }
    let update = query("update gateway.intents set status = $2 where id = $1");
    update.bind(id).bind(status).execute(&mut *tx).await?;
    publish(&mut tx, event_of(status), &intent, status).await?;
    tx.commit().await?;
    intent["status"] = status.into();
    Ok(reply(200, &intent))
}

async fn lock_intent(tx: &mut PgConnection, id: &str) -> sqlx::Result<Value> {
    let find = "
        select to_jsonb(intents)::text from gateway.intents where id = $1 for update";
    let row: String = query_scalar(find).bind(id).fetch_one(tx).await?;
    let mut intent: Value = row.parse().expect("the database writes JSON");
    intent["currency"] = "eur".into();
    intent["client_secret"] = format!("{id}_secret_x").into();
    Ok(intent)
}

/// Returns one page of the intents since `created[gte]`, newest first. The page holds
/// up to `limit` intents, and follows the intent whose ID is `starting_after`.
async fn list(
    State(pool): State<PgPool>,
    Form(fields): Form<Fields>,
) -> Result<Reply, AnyError> {
    let since: i64 = fields.get("created[gte]").map_or(Ok(0), |it| it.parse())?;
    let Ok(limit @ 1..=100) = fields.get("limit").map_or(Ok(10), |it| it.parse())
    else {
        return Ok(error(400, INVALID, "limit must be from 1 to 100"));
    };
    let sql = "
        select to_jsonb(intents)::text from gateway.intents where created >= $1
        order by created desc, id";
    let mut found = parse(query_scalar(sql).bind(since).fetch_all(&pool).await?)?;
    if let Some(last) = fields.get("starting_after") {
        let Some(position) = found.iter().position(|it| it["id"] == **last) else {
            return Ok(error(400, INVALID, "starting_after is not in this list"));
        };
        found.drain(..=position);
    }
    Ok(page(found, limit))
}

/// Returns the intents that match a `query` of the form `metadata['key']:'VALUE'`.
async fn search(
    State(pool): State<PgPool>,
    Form(fields): Form<Fields>,
) -> Result<Reply, AnyError> {
    let sql = "
        select to_jsonb(intents)::text from gateway.intents
        where format('metadata[''key'']:%L', metadata ->> 'key') = $1
            and to_timestamp(created) < now() - interval '1 h'";
    let find = query_scalar(sql).bind(fields.get("query"));
    Ok(page(parse(find.fetch_all(&pool).await?)?, 10))
}

fn parse(rows: Vec<String>) -> serde_json::Result<Vec<Value>> {
    rows.iter().map(|row| row.parse()).collect()
}

fn page(mut intents: Vec<Value>, limit: usize) -> Reply {
    let has_more = intents.len() > limit;
    intents.truncate(limit);
    reply(200, &json!({ "data": intents, "has_more": has_more }))
}

fn event_of(status: &str) -> &str {
    if status == DECLINED { "payment_failed" } else { status }
}

async fn publish(
    tx: &mut PgConnection,
    kind: &str,
    intent: &Value,
    status: &str,
) -> sqlx::Result<()> {
    let mut event = json!({
        "id": format!("evt_{}", Uuid::new_v4().simple()),
        "type": format!("payment_intent.{kind}"),
        "data": { "object": intent },
    });
    event["data"]["object"]["status"] = status.into();
    let twice = "insert into gateway.events (body) values ($1::jsonb), ($1::jsonb)";
    query(twice).bind(event.to_string()).execute(tx).await.map(drop)
}

/// Delivers one event, and returns whether any was due. A payment leaves the status
/// `processing` when the event with its outcome first becomes due.
async fn deliver(pool: &PgPool, http: &reqwest::Client, webhook: &str) -> Result<bool> {
    let take = "
        with event as (
            update gateway.events set due = now() + '2 s' where delivery = (
                select delivery from gateway.events where due <= now()
                order by due limit 1 for update skip locked
            ) returning delivery, body, body #> '{data, object}' as intent
        ), settled as (
            update gateway.intents set status = intent ->> 'status' from event
            where id = intent ->> 'id' and status = 'processing'
                and body ->> 'type' <> 'payment_intent.created'
        )
        select delivery, body::text from event";
    let due = query_as::<_, (i64, String)>(take).fetch_optional(pool).await?;
    let Some((delivery, body)) = due else { return Ok(false) };
    let time = UNIX_EPOCH.elapsed()?.as_secs();
    let signature = hex::encode(mac(time, body.as_bytes()).finalize().into_bytes());
    let request = http.post(webhook).header("content-type", "application/json");
    let request =
        request.header("stripe-signature", format!("t={time},v1={signature}"));
    if request.body(body).send().await?.status().is_success() {
        let done = query("delete from gateway.events where delivery = $1");
        done.bind(delivery).execute(pool).await?;
    }
    Ok(true)
}

fn error(status: u16, kind: &str, message: &str) -> Reply {
    reply(status, &json!({ "error": { "type": kind, "message": message } }))
}

fn error_about(status: u16, kind: &str, code: &str, intent: &Value) -> Reply {
    let error = json!({ "type": kind, "code": code, "payment_intent": intent });
    reply(status, &json!({ "error": error }))
}

fn reply(status: u16, body: &Value) -> Reply {
    (status.try_into().expect("it is a status"), body.to_string())
}
