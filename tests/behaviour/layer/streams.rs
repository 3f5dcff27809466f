//! Streaming responses: the work continues after a client disconnect, and the run ends when the body ends.

use http::response;
use http_body_util::StreamBody;
use support::prelude::*;

const LIMIT: usize = 1000;

/// The shortest lease, and so the shortest time after which a response flows.
const SHORTEST: Duration = Duration::from_millis(100);

/// A body as long as the query says, with a known length on `/known`, else in frames of 97 bytes, or in a thousand.
fn of_length_in_query(seen: Seen) -> Response<Reply> {
    let uri = &seen.head.uri;
    let body: Bytes = (0..uri.query().unwrap().parse().unwrap()).map(|nr: usize| nr as u8).collect();
    let head = Response::builder().status(201);
    if uri.path() == "/known" {
        return reply(head, body);
    }
    let frames: Vec<_> =
        body.chunks(97.max(body.len() / 1000)).map(|piece| Frame::data(Bytes::copy_from_slice(piece))).collect();
    framed(head, stream::iter(frames))
}

/// Sends a request and its retry; the first answer is whole, whether it is kept or not.
async fn send_of_length(http: &Http, server: &Server, path: &str, len: usize) -> (Answer, Answer) {
    let (uri, key) = (format!("{path}?{len}"), format!("{}{len}", &path[1..]));
    let first = http.post(server, &uri, &key, "").await;
    assert_eq!((first.status, first.body.len()), (StatusCode::CREATED, len));
    assert!(first.body.iter().enumerate().all(|(nr, byte)| *byte == nr as u8));
    (first, http.post(server, &uri, &key, "").await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_up_to_the_limit_is_stored_and_one_byte_more_is_not() {
    for http in Http::each() {
        let server = guarded(fresh_store(), |layer| layer.response_limit(LIMIT), of_length_in_query).await;
        for path in ["/known", "/framed"] {
            for len in [0, 1, LIMIT - 1, LIMIT] {
                let (first, retry) = send_of_length(&http, &server, path, len).await;
                assert_eq!((retry.is_replay(), retry.body), (true, first.body), "{path} {len}");
            }
            assert_done_but_not_replayable(&send_of_length(&http, &server, path, LIMIT + 1).await.1);
        }
        assert_eq!(server.runs.total(), 10);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_far_over_the_default_limit_goes_out_whole() {
    const LEN: usize = 3_000_000;
    for http in Http::each() {
        let server = guarded(fresh_store(), |layer| layer, of_length_in_query).await;
        for path in ["/known", "/framed"] {
            assert_done_but_not_replayable(&send_of_length(&http, &server, path, LEN).await.1);
            let kept = server.store.lookup(&record(&format!("{}{LEN}", &path[1..]))).await.unwrap().unwrap();
            let State::Completed(response) = kept.state else { panic!("{kept:?}") };
            assert!(response.as_encoded().len() < 5_000, "what is not replayed is not kept");
        }
        assert_eq!(server.runs.total(), 2);
    }
}

/// Answers with a head and, piece by piece as they are let go, "1 ", "2 " and "3 ".
fn in_three_steps(
    steps: &Charges,
    head: impl Fn() -> response::Builder + Clone + Send + 'static,
) -> impl Fn(Seen) -> Response<Reply> + Clone + Send + 'static {
    let steps = steps.clone();
    move |_| {
        let steps = steps.clone();
        let pieces = stream::iter(["1 ", "2 ", "3 "]).then(move |piece| {
            let steps = steps.clone();
            async move {
                steps.step().await;
                Frame::data(Bytes::from_static(piece.as_bytes()))
            }
        });
        framed(head(), pieces)
    }
}

fn events() -> response::Builder {
    Response::builder().header("content-type", "text/event-stream")
}

/// Sends a request with the key `k`, and returns when the first piece of its answer is there.
async fn open(http: &Http, server: &Server, first_piece: &str) -> Response<Incoming> {
    let mut response = http.open(keyed(server, "/", "k").body(Full::default()).unwrap()).await;
    let piece = timeout(PATIENCE, response.body_mut().frame()).await.expect("a piece in time");
    assert_eq!(piece.unwrap().unwrap().into_data().unwrap(), first_piece);
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_starts_at_once_and_is_replayed_when_it_has_ended() {
    for http in Http::each() {
        for (name, value, lease) in [
            ("content-type", "text/event-stream", 30_000),
            ("content-type", "Text/Event-Stream; charset=utf-8", 30_000),
            ("content-type", "multipart/x-mixed-replace; boundary=b", 30_000),
            ("content-type", "application/x-ndjson", 30_000),
            ("x-accel-buffering", "no", 30_000),
            // Any other body that takes too long goes on as a stream.
            ("content-type", "text/plain", 100),
        ] {
            let steps = Charges::held();
            steps.let_go(1);
            let handler = in_three_steps(&steps, move || Response::builder().header(name, value));
            let server = guarded(fresh_store(), |layer| layer.lease(Duration::from_millis(lease)), handler).await;

            let first = open(&http, &server, "1 ").await;
            assert_eq!(http.post(&server, "/", "k", "").await.problem(), "in-flight");
            steps.let_go(2);
            let rest = timeout(PATIENCE, first.into_body().collect()).await.expect("an end in time");
            assert_eq!(rest.unwrap().to_bytes(), "2 3 ");

            let retry = http.post(&server, "/", "k", "").await;
            assert!(retry.is_replay(), "no end reaches the client before it is recorded");
            assert_eq!((&retry.headers[name], retry.text()), (&value.parse().unwrap(), "1 2 3 "));
            assert_eq!(server.runs.total(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn work_that_is_done_while_a_response_streams_goes_on_without_its_client() {
    for version in VERSIONS {
        let steps = Charges::held();
        steps.let_go(1);
        let server = guarded(fresh_store(), |layer| layer, in_three_steps(&steps, events)).await;
        drop(open(&Http::new(version), &server, "1 ").await);
        steps.let_go(2);

        assert_eq!(server.layer.drain(PATIENCE).await, 0, "a drain waits for it");
        let retry = Http::new(version).post(&server, "/", "k", "").await;
        assert_eq!((retry.is_replay(), retry.text(), server.runs.total()), (true, "1 2 3 ", 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_body_that_breaks_off_breaks_for_the_client_and_is_not_kept() {
    for version in VERSIONS {
        let store = fresh_store();
        let layer = IdempotencyLayer::new(store.clone()).response_limit(LIMIT).on_abandoned(OnAbandoned::Rerun);
        let breaking = service_fn(async |request: Request<Body<Incoming>>| {
            let pieces: usize = request.uri().query().unwrap().parse().unwrap();
            let whole = (0..pieces).map(|_| Ok(Frame::data(Bytes::from_static(&[7; LIMIT / 2]))));
            let error = Err(std::io::Error::other("the database went away"));
            let (length, error) = match request.uri().path() {
                "/broken" => (None, Some(error)),
                // After the last byte of a known length.
                "/known" => (Some(pieces * LIMIT / 2), Some(error)),
                _ => (Some(pieces * LIMIT / 2 + 1), None),
            };
            let head =
                length.into_iter().fold(Response::builder(), |head, length| head.header("content-length", length));
            Ok::<_, Infallible>(head.body(StreamBody::new(stream::iter(whole.chain(error)))).unwrap())
        });
        let server = serve(layer.layer(breaking)).await;
        // Within the limit and beyond it.
        for (path, pieces) in ["/broken", "/known", "/short"].into_iter().flat_map(|path| [(path, 1), (path, 6)]) {
            let uri = format!("{path}?{pieces}");
            for attempt in 1..=2 {
                let request = keyed(&server, &uri, &uri).body(Full::default()).unwrap();
                // It may break off before its head has come.
                if let Ok(response) = Http::new(version).try_open(request).await {
                    let body = timeout(PATIENCE, response.into_body().collect()).await.expect("an end in time");
                    assert!(body.is_err(), "{uri}: it looks whole");
                }
                assert_eq!(layer.drain(PATIENCE).await, 0);
                let kept = store.lookup(&record(&uri)).await.unwrap().unwrap();
                assert!(kept.attempt == attempt && matches!(kept.state, State::Abandoned { .. }), "{uri}: {kept:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_over_the_limit_does_not_wait_for_its_end() {
    for http in Http::each() {
        let handler = |_: Seen| {
            let pieces = stream::iter((0..4).map(|_| Frame::data(Bytes::from_static(&[7; LIMIT / 2]))));
            framed(Response::builder(), pieces.chain(stream::pending()))
        };
        let server = guarded(fresh_store(), |layer| layer.response_limit(LIMIT), handler).await;

        let mut first = http.open(keyed(&server, "/", "k").body(Full::default()).unwrap()).await;
        let mut len = 0;
        while len < 2 * LIMIT {
            let frame = timeout(PATIENCE, first.body_mut().frame()).await.expect("all there is in time");
            len += frame.unwrap().unwrap().into_data().unwrap().len();
        }
        assert_eq!(http.post(&server, "/", "k", "").await.problem(), "in-flight", "it is not over");
        assert_eq!((len, server.runs.total()), (2 * LIMIT, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_has_a_whole_response_before_the_work_for_it_is_done_and_recorded() {
    for http in Http::each() {
        for buffering in ["no", "yes"] {
            for (status, length) in [(201, 0), (204, 0), (201, 10), (201, 2 * LIMIT)] {
                let done = Runs::default();
                let working = done.clone();
                let handler = move |_: Seen| {
                    let pieces = stream::iter([length / 2; 2].map(|len| Frame::data(Bytes::from(vec![7; len]))));
                    let working = working.clone();
                    let work = stream::once(async move {
                        sleep(SHORTEST * 3 / 2).await;
                        working.count();
                        Frame::data(Bytes::new())
                    });
                    let head = Response::builder().status(status).header("x-accel-buffering", buffering);
                    let head = if status == 204 { head } else { head.header("content-length", length) };
                    framed(head, pieces.chain(work))
                };
                let server = guarded(fresh_store(), |layer| layer.response_limit(LIMIT).lease(SHORTEST), handler).await;
                let case = format!("{:?}, buffering {buffering}, {status} with {length} bytes", http.version);

                let first = http.post(&server, "/", "k", "").await;
                assert_eq!((first.status.as_u16(), first.body.len(), done.total()), (status, length, 1), "{case}");
                let retry = http.post(&server, "/", "k", "").await;
                assert!(retry.is_replay() || retry.problem() == "not-replayable", "{case}: {retry:?}");
                assert_eq!(server.runs.total(), 1, "{case}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_breaks_off_if_another_run_has_the_key_so_that_a_key_has_one_response() {
    for http in Http::each() {
        let steps = Charges::held();
        steps.let_go(1);
        let server = guarded(fresh_store(), |layer| layer, in_three_steps(&steps, events)).await;
        let first = open(&http, &server, "1 ").await;

        // Its process stands still, and another instance runs the key.
        end_lease(&server.store, "k").await;
        let other = IdempotencyLayer::new(server.store.clone()).on_abandoned(OnAbandoned::Rerun);
        let other = guard(&other, &server.runs, |_| reply(Response::builder(), "the other")).await;
        assert_eq!(http.post(&other, "/", "k", "").await.body, "the other");

        steps.let_go(2);
        let end = timeout(PATIENCE, first.into_body().collect()).await.expect("an end in time");
        assert!(end.is_err(), "it looks whole: {end:?}");
        assert_eq!(http.post(&server, "/", "k", "").await.body, "the other");
        assert_eq!(server.runs.total(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_stops_reading_keeps_no_key_in_flight_and_misses_nothing_when_it_reads_on() {
    const LEN: usize = 7_500_000;
    for http in Http::each() {
        // More than the connection holds, so that the response waits for its client, and less than MySQL refuses.
        let handler = |_: Seen| {
            let pieces = (0..LEN / 100_000).map(|nr| Frame::data(Bytes::from(vec![nr as u8; 100_000])));
            framed(events(), stream::iter(pieces))
        };
        let server = guarded(fresh_store(), |layer| layer.response_limit(LEN).lease(SHORTEST), handler).await;
        let first = http.open(keyed(&server, "/", "k").body(Full::default()).unwrap()).await;

        assert_eq!(server.layer.drain(PATIENCE).await, 0);
        let retry = http.post(&server, "/", "k", "").await;
        assert_eq!((retry.is_replay(), retry.body.len()), (true, LEN));
        let first = timeout(PATIENCE, first.into_body().collect()).await.expect("an end in time").unwrap();
        assert!(first.to_bytes() == retry.body, "something is missing");
        assert_eq!(server.runs.total(), 1);
    }
}
