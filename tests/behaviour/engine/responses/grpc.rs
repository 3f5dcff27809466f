//! Resumable handlers behind the preset for gRPC, whose errors all have the HTTP status 200.

use std::ops::RangeInclusive;

use axum::{body::Body, response::Response};
use http::HeaderMap;

use crate::engine::harness::*;

/// Where a response has its code.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Place {
    Headers,
    Trailers,
    /// The last frame of a gRPC-Web body.
    Body,
    /// The trailers of a response that the layer does not hold back.
    Stream,
}

const PLACES: [Place; 4] = [Place::Headers, Place::Trailers, Place::Body, Place::Stream];
const ERRORS: RangeInclusive<u8> = 1..=16;
const UNAVAILABLE: u8 = 14;
/// Not a code of gRPC. It stands for a body that ends with an error.
const BROKEN_OFF: u8 = u8::MAX;
/// `CANCELLED`, `UNKNOWN`, `DEADLINE_EXCEEDED`, `RESOURCE_EXHAUSTED`, `INTERNAL`, `UNAVAILABLE` and `DATA_LOSS`.
const FAILURES: [u8; 7] = [1, 2, 4, 8, 13, 14, 15];
/// After this code, a client retries with new credentials.
const UNAUTHENTICATED: u8 = 16;

fn reply(place: Place, code: u8) -> Response {
    let mut head = Response::builder().header("content-type", "application/grpc");
    let last = match place {
        Place::Headers => return head.header("grpc-status", u16::from(code)).body(Body::empty()).unwrap(),
        Place::Body => {
            head = Response::builder().header("content-type", "application/grpc-web");
            let line = format!("grpc-status:{code}\r\n");
            Frame::data([&[0x80, 0, 0, 0, line.len() as u8], line.as_bytes()].concat().into())
        }
        Place::Trailers | Place::Stream => {
            Frame::trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), u16::from(code).into())]))
        }
    };
    if place == Place::Stream {
        head = head.header("x-accel-buffering", "no");
    }
    framed(head, stream::iter([Frame::data(Bytes::from_static(&[0; 5])), last])).into_response()
}

/// Sends the key `k`, and returns the code of the response and whether that is a replay.
async fn call(app: &Router) -> (u8, bool) {
    let request = Request::post("/").header("idempotency-key", "k").header("content-type", "application/grpc");
    let (head, body) = app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().into_parts();
    let Ok(body) = body.collect().await else { return (BROKEN_OFF, false) };
    let code = match body.trailers().unwrap_or(&head.headers).get("grpc-status") {
        Some(code) => code.to_str().unwrap().parse(),
        None => String::from_utf8_lossy(&body.to_bytes()).rsplit(':').next().unwrap().trim().parse(),
    };
    (code.unwrap(), head.headers.contains_key("idempotent-replayed"))
}

#[tokio::test(start_paused = true)]
async fn no_code_buries_a_charge_after_a_call_has_failed() {
    for (place, code) in PLACES.into_iter().flat_map(|place| ERRORS.map(move |code| (place, code))) {
        let charges = Runs::default();
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            step(&attempt, "charge", &own).await.unwrap();
            let booked = attempt.step("book", async |_| if attempt.is_rerun() { Ok(()) } else { Err(()) }).await;
            reply(place, if booked.is_ok() { 0 } else { code })
        };
        let app = Router::new().fallback(handler).layer(in_memory().grpc());
        // Any other code looks final to a client, so it must not arrive.
        let first = match (FAILURES.contains(&code) || code == UNAUTHENTICATED, place) {
            (true, _) => code,
            (false, Place::Stream) => BROKEN_OFF,
            (false, _) => UNAVAILABLE,
        };
        let seen = [call(&app).await, call(&app).await, call(&app).await];
        assert_eq!(seen, [(first, false), (0, false), (0, true)], "{code} in {place:?}");
        assert_eq!(charges.total(), 1, "{code} in {place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_server_is_never_stored() {
    for (place, code) in PLACES.into_iter().flat_map(|place| FAILURES.map(|code| (place, code))) {
        for has_charged in [false, true] {
            let (runs, charges) = (Runs::default(), Runs::default());
            let own = charges.clone();
            let handler = async move |attempt: Attempt| {
                let fails = runs.count() == 1;
                if has_charged || !fails {
                    step(&attempt, "charge", &own).await.unwrap();
                }
                reply(place, if fails { code } else { 0 })
            };
            let app = Router::new().fallback(handler).layer(in_memory().grpc());
            let seen = [call(&app).await, call(&app).await, call(&app).await];
            assert_eq!((seen, charges.total()), ([(code, false), (0, false), (0, true)], 1), "{code} in {place:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_frees_the_key_before_a_step_and_is_stored_after_one() {
    const FAILED_PRECONDITION: u8 = 9;
    for place in PLACES {
        for has_asked in [false, true] {
            let handler = async move |attempt: Attempt| {
                if has_asked {
                    step(&attempt, "declined", &Runs::default()).await.unwrap();
                }
                reply(place, FAILED_PRECONDITION)
            };
            let layer = in_memory().grpc();
            let app = Router::new().fallback(handler).layer(layer.clone());
            let seen = [call(&app).await, call(&app).await];
            assert_eq!(seen, [(FAILED_PRECONDITION, false), (FAILED_PRECONDITION, has_asked)], "{place:?}");
            assert_eq!(fate(&layer).await, if has_asked { "stored" } else { "free" }, "{place:?}");
        }
    }
}
