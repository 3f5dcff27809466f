//! The part of the shop that leaves stuck keys, nested results and the steps of an inner layer, which came with 0.1.6.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use http::{HeaderMap, StatusCode};
use tower::ServiceExt;
use tower_idempotency::{
    Attempt, IdempotencyLayer, Once, Store,
    listing::{self, LookedUp, Outlook},
    store::{Record, RecordId},
};

use super::{HOUR, Layer, new_options::record_id, text};

const YEAR: u64 = 365 * 24 * 3600;

/// Each kind of payout has its own decision name, so a recovery scan takes over only the records of its own kind.
pub(super) fn configure<S>(layer: IdempotencyLayer<S>, kind: &str) -> IdempotencyLayer<S> {
    let recover = |attempt: Attempt, payout: String| charge(attempt, payout, "recovery".to_owned());
    layer.resumable().recover_from(kind, recover).recover_after(Duration::from_millis(100))
}

pub(super) async fn serve(store: Arc<dyn Store>, layer: Layer, request: Request) -> Response {
    let headers = request.headers().clone();
    if !text(&headers, "x-operation").is_empty() {
        return inspect(&*store, &headers).await.into_response();
    }
    let once = Once::new(store.clone()).store_timeout(HOUR / 30);
    let handler = move |attempt: Attempt, headers: HeaderMap| pay(once, attempt, headers);
    let mut routes: Router = Router::new().fallback(handler).layer(layer);
    if kind(&headers) == "payout-stacked" && !text(&headers, "x-options").contains("alone") {
        routes = routes.layer(from_fn(forbid)).layer(super::layer(store, "scoped"));
    }
    routes.oneshot(request).await.into_response()
}

/// Middleware between the two layers, which can keep a retry from reaching the inner one.
async fn forbid(request: Request, next: Next) -> Response {
    if text(request.headers(), "x-ending") == "forbidden" {
        return StatusCode::FORBIDDEN.into_response();
    }
    next.run(request).await
}

async fn pay(once: Once, attempt: Attempt, headers: HeaderMap) -> Result<String, StatusCode> {
    let note = text(&headers, "x-note").to_owned();
    let decided = format!("payout {note}");
    let mut payout = attempt.decide(kind(&headers), async move || Ok::<_, ()>(decided)).await.unwrap();
    if kind(&headers) == "payout-nested" {
        let mail = format!(", mail {note}");
        let sent = once.key(attempt.scope().clone(), "mail").run(async move |_| Ok::<_, ()>(mail));
        let sent: String = sent.await.unwrap().into_result();
        payout.push_str(&sent);
    }
    charge(attempt, payout, note).await
}

/// The gateway's response to a call with the note `first` is lost.
async fn charge(attempt: Attempt, payout: String, note: String) -> Result<String, StatusCode> {
    let call = async move |_| if note == "first" { Err(()) } else { Ok(note) };
    let charge: String = attempt.step("charge", call).await.map_err(|_| StatusCode::BAD_GATEWAY)?;
    Ok(format!("{payout}, charge {charge}"))
}

/// Reads what `x-operation` asks for from the key of the request, as the CLI does.
async fn inspect(store: &dyn Store, headers: &HeaderMap) -> String {
    let id = record_id(headers);
    // The summary is read first, so the record is never older than its mark.
    let page = store.as_inspect().unwrap().list(&listing::only(&id), None, 100).await.unwrap();
    let summary = page.records.iter().find(|summary| summary.key == *id.key()).unwrap();
    let record = store.lookup(&id).await.unwrap().unwrap();
    match text(headers, "x-operation") {
        "attempt-id" => LookedUp::of(&record).to_string(),
        "is-nested" => Outlook::of(&id, &record, &[], false).is_nested.to_string(),
        // Unlike `forget`, an expiry leaves the copies of a nested result.
        "expire" => format!("{:?}", store.forget(&id, record.token).await.unwrap()),
        "list" => {
            let years = summary.expires_in.as_secs().saturating_add(YEAR / 2) / YEAR;
            let lifetime = if years > 200 { "forever".to_owned() } else { format!("{years} years") };
            let kept = listing::stuck(summary).unwrap_or(&lifetime);
            let charge = describe_charge(&id, &record, text(headers, "x-attempt-id").parse().unwrap());
            format!("attempt {}, {kept}, {charge}", summary.attempt)
        }
        operation => panic!("there is no operation {operation}"),
    }
}

/// Names the step flags that came with 0.1.6, and says whether the lookup still holds and the step has a start time.
fn describe_charge(id: &RecordId, record: &Record, lookup: LookedUp) -> String {
    let steps = record.steps.as_ref().unwrap().to_response().unwrap();
    let notes = text(steps.headers(), "steps-notes");
    let flags = String::from_iter("bek".chars().filter(|flag| notes.contains(*flag)));
    let lookup = if lookup.check(record, Some("charge"), false).is_ok() { "valid" } else { "outdated" };
    let entries = listing::entries(id, record, &[]).unwrap();
    let is_dated = entries.iter().any(|entry| entry.name == "charge" && entry.began.is_some());
    format!("flags [{flags}], lookup {lookup}, {}", if is_dated { "dated" } else { "undated" })
}

fn kind(headers: &HeaderMap) -> &str {
    text(headers, "x-options").split(' ').find(|option| option.starts_with("payout")).unwrap()
}
