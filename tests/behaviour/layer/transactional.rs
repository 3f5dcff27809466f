//! The handler's writes and the completion of its key commit together, or neither does.

use std::io;

use http_body_util::{StreamBody, combinators::UnsyncBoxBody};
use support::prelude::*;
use tower_idempotency::Fingerprint;

/// A layer whose lease is so long that a key blocked for it would stay blocked.
fn transactional(ledger: &Ledger) -> IdempotencyLayer<Ledger> {
    IdempotencyLayer::transactional(ledger.clone()).lease(20 * PATIENCE).store_timeout(Duration::from_millis(50))
}

/// A ledger, the runs of a handler, and the server of [`respond`] behind a layer with these options.
async fn entries(
    options: impl FnOnce(IdempotencyLayer<Ledger>) -> IdempotencyLayer<Ledger>,
) -> (Ledger, IdempotencyLayer<Ledger>, Runs, Server) {
    let (ledger, runs) = (Ledger::new(), Runs::default());
    let layer = options(transactional(&ledger));
    let server = guard(&layer, &runs, respond).await;
    (ledger, layer, runs, server)
}

/// Writes an entry and answers with the status in the path, and with the run and the attempt. Says that it is done, or that nothing
/// was, where the query asks for that.
fn respond(seen: Seen) -> Response<Reply> {
    Pen::of(&seen.head.extensions).unwrap().write(format!("run {}", seen.run));
    let status: StatusCode = seen.head.uri.path()[1..].parse().unwrap();
    let head = Response::builder().status(status);
    let head = match seen.head.uri.query() {
        Some("done") => head.extension(Outcome::Done),
        Some("nothing") if seen.attempt() == 1 => head.extension(Outcome::NothingDone),
        _ => head,
    };
    reply(head, format!("run {}, attempt {}", seen.run, seen.attempt()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_success_commits_what_the_handler_wrote_together_with_its_response() {
    for http in Http::each() {
        for path in ["/200", "/201", "/303"] {
            let (ledger, _, runs, server) = entries(|layer| layer).await;
            let (first, retry) = twice(|| http.post(&server, path, "k", "")).await;
            assert_eq!(ledger.events(), ["committed"], "and no second write");
            assert_eq!((first.text(), first.status), ("run 1, attempt 1", retry.status));
            assert_eq!((retry.body, ledger.entries(), runs.total()), (first.body, vec!["run 1".to_owned()], 1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_response_rolls_back_and_is_replayed() {
    for http in Http::each() {
        for path in ["/402", "/500"] {
            // That the function of the layer says of everything that it is done is not enough to commit; the handler has to.
            let (ledger, _, runs, server) = entries(|layer| layer.outcome(|_| Outcome::Done)).await;
            let (first, retry) = twice(|| http.post(&server, path, "k", "")).await;
            assert_eq!(ledger.events(), ["rolled back", "completed"]);
            assert_eq!((retry.body, retry.status), (first.body, first.status));
            assert_eq!((ledger.entries(), runs.total()), (vec![], 1));

            let done = format!("{path}?done");
            twice(|| http.post(&server, &done, "another", "")).await;
            assert_eq!(ledger.events(), ["committed"]);
            assert_eq!(ledger.entries(), ["run 2"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_of_grpc_rolls_back_and_is_replayed_though_its_status_is_200() {
    let http = Http::new(Version::Http2);
    for (status, in_trailers, entries) in [("0", true, 1), ("13", true, 0), ("13", false, 0)] {
        let (ledger, runs) = (Ledger::new(), Runs::default());
        let handler = move |seen: Seen| {
            Pen::of(&seen.head.extensions).unwrap().write("charged");
            if in_trailers {
                return framed(Response::builder(), stream::iter([Frame::trailers(field("grpc-status", status))]));
            }
            reply(Response::builder().header("grpc-status", status), "")
        };
        let server = guard(&transactional(&ledger), &runs, handler).await;
        twice(|| http.post(&server, "/", "k", "")).await;
        assert_eq!((ledger.entries().len(), runs.total()), (entries, 1), "{status}, {in_trailers}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_the_handler_does_not_use_changes_nothing() {
    for http in Http::each() {
        for fault in [None, Some(Fault::BeforeEffect)] {
            let (ledger, runs) = (Ledger::new(), Runs::default());
            let layer = transactional(&ledger);
            let handler = |seen: Seen| {
                assert!(Pen::of(&seen.head.extensions).is_ok());
                reply(Response::builder().status(201), "done")
            };
            let server = guard(&layer, &runs, handler).await;
            fault.into_iter().for_each(|fault| ledger.records.fail_next(Operation::Complete, fault));

            assert_eq!(http.post(&server, "/", "k", "").await.body, "done");
            assert_eq!(layer.drain(PATIENCE).await, 0);
            assert!(http.post(&server, "/", "k", "").await.is_replay());
            assert_eq!(runs.total(), 1);
            assert!(ledger.events().iter().all(|event| *event == "completed"));
        }
    }
}

#[tokio::test]
async fn the_transaction_is_in_the_extensions_of_the_request() {
    let ledger = Ledger::new();
    let handler = async |request: Request<Body<_>>| -> Handled {
        request.extensions().get::<Pen>().ok_or("no transaction")?.write("charge");
        Ok(Response::default())
    };
    call(&transactional(&ledger), "k", handler).await.unwrap();
    assert_eq!(ledger.entries(), ["charge"]);
}

#[tokio::test]
async fn without_the_option_or_without_a_record_the_handler_finds_no_transaction() {
    let find = async |request: Request<Body<_>>| -> Handled {
        let (attempt, pen) = (request.extensions().get::<Attempt>().unwrap(), Pen::of(request.extensions()));
        Ok(Response::new(format!("{} {}", attempt.is_protected(), pen.is_ok()).into()))
    };
    let ledger = Ledger::new();
    assert_eq!(call(&IdempotencyLayer::new(ledger.clone()), "a", find).await.unwrap().body, "true false");
    assert_eq!(ledger.events(), ["completed"]);

    let layer = transactional(&ledger).on_outage(OnOutage::Proceed);
    ledger.records.fail_next(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(call(&layer, "b", find).await.unwrap().body, "false false");
    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert_eq!(call(&layer, "b", find).await.unwrap().body, "true true");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_frees_or_interrupts_the_key_rolls_back_what_the_handler_wrote() {
    for http in Http::each() {
        let (ledger, _, _, server) = entries(|layer| {
            layer.outcome(|head| match head.status {
                StatusCode::UNPROCESSABLE_ENTITY => Outcome::NothingDone,
                StatusCode::GATEWAY_TIMEOUT => Outcome::Interrupted,
                _ => Outcome::of(head),
            })
        })
        .await;
        // By its mark, its status, and the function of the layer. A corrected request may have the same key.
        for (run, path) in ["/201?nothing", "/503", "/422"].into_iter().enumerate() {
            assert_eq!(http.post(&server, path, "k", "").await.text(), format!("run {}, attempt 1", run + 1));
            assert_eq!(ledger.events(), ["rolled back", "released"], "{path}");
        }
        assert_eq!(http.post(&server, "/201", "k", "").await.body, "run 4, attempt 1");
        assert_eq!(http.post(&server, "/504", "l", "").await.body, "run 5, attempt 1");
        assert_eq!(http.post(&server, "/504", "l", "").await.body, "run 6, attempt 2");
        assert_eq!(ledger.entries(), ["run 4"]);
    }
}

/// How a run is interrupted.
#[derive(Debug, Clone, Copy)]
enum End {
    Error,
    Panic,
    BrokenBody,
    Marked,
}

/// Serves a handler whose first run is interrupted after it wrote its entry.
async fn serve_ending(layer: &IdempotencyLayer<Ledger>, end: End) -> Server {
    let runs = Runs::default();
    serve(layer.layer(service_fn(move |request: Request<Body<Incoming>>| {
        let run = runs.count();
        async move {
            Pen::of(request.extensions()).unwrap().write(format!("run {run}"));
            let attempt = request.extensions().get::<Attempt>().unwrap().number();
            let whole = Full::from(format!("attempt {attempt}")).map_err(|never| match never {}).boxed_unsync();
            let mut response: Response<UnsyncBoxBody<Bytes, io::Error>> = Response::new(whole);
            match end {
                _ if run > 1 => {}
                End::Error => return Err(BoxError::from("interrupted")),
                End::Panic => panic!("interrupted"),
                End::BrokenBody => {
                    let frames = [Ok(Frame::data(Bytes::from("half"))), Err(io::Error::other("interrupted"))];
                    response = Response::new(StreamBody::new(stream::iter(frames)).boxed_unsync());
                }
                End::Marked => drop(response.extensions_mut().insert(Outcome::Interrupted)),
            }
            Ok(response)
        }
    })))
    .await
}

/// Sends a request whose answer may break off.
async fn try_post(http: &Http, server: &Server) {
    let request = keyed(server, "/", "k").body(Full::default()).unwrap();
    if let Ok(response) = http.try_open(request).await {
        let _ = timeout(PATIENCE, response.into_body().collect()).await.expect("an end in time");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_interrupted_leaves_nothing_behind() {
    for http in Http::each() {
        for end in [End::Error, End::Panic, End::BrokenBody, End::Marked] {
            for trouble in [None, Some(Trouble::HangInRollback), Some(Trouble::PanicInRollback)] {
                let ledger = Ledger::new();
                let server = serve_ending(&transactional(&ledger), end).await;
                trouble.into_iter().for_each(|trouble| ledger.plan(trouble));

                try_post(&http, &server).await;
                assert_eq!(ledger.events(), ["rolled back", "abandoned"], "{end:?}, {trouble:?}");
                assert_eq!(ledger.entries(), [""; 0]);

                // A rerun whose commit fails is still known as a rerun.
                ledger.plan(Trouble::FailBefore);
                assert_eq!(http.post(&server, "/", "k", "").await.problem(), "not-committed");
                assert_eq!(ledger.events(), ["rolled back", "abandoned"]);
                assert_eq!(http.post(&server, "/", "k", "").await.body, "attempt 3", "{end:?}");
                assert_eq!(ledger.entries(), ["run 3"]);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_fails_leaves_no_write_behind_and_counts_as_an_interruption() {
    for http in Http::each() {
        for trouble in [Trouble::FailBefore, Trouble::HangBefore, Trouble::PanicBefore] {
            let (ledger, _, _, server) = entries(|layer| layer).await;
            ledger.plan(trouble);

            assert_eq!(http.post(&server, "/201", "k", "").await.problem(), "not-committed");
            let events = ledger.events();
            assert_eq!(events, ["rolled back", "abandoned"], "{trouble:?}: no lock is left when it is abandoned");
            assert_eq!(ledger.entries(), [""; 0]);

            let (first, _) = twice(|| http.post(&server, "/201", "k", "")).await;
            assert_eq!((first.text(), ledger.entries()), ("run 2, attempt 2", vec!["run 2".to_owned()]), "{trouble:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_that_is_marked_as_done_is_not_stored_if_the_store_fails_to_commit_its_writes() {
    let http = Http::new(Version::Http1);
    let (ledger, _, _, server) = entries(|layer| layer).await;
    ledger.plan(Trouble::FailBefore);

    assert_eq!(http.post(&server, "/402?done", "k", "").await.problem(), "not-committed");
    twice(|| http.post(&server, "/402?done", "k", "")).await;
    assert_eq!(ledger.entries(), ["run 2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_response_is_lost_gives_the_client_the_real_response() {
    for http in Http::each() {
        for trouble in [Trouble::FailAfter, Trouble::HangAfter, Trouble::PanicAfter] {
            let (ledger, _, runs, server) = entries(|layer| layer).await;
            ledger.plan(trouble);

            let (first, retry) = twice(|| http.post(&server, "/201", "k", "")).await;

            assert_eq!((first.status.as_u16(), first.text()), (201, "run 1, attempt 1"), "{trouble:?}");
            assert_eq!((retry.body, runs.total()), (first.body, 1));
            assert_eq!(ledger.entries(), ["run 1"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn while_the_store_is_down_a_failed_commit_is_a_503_and_settled_in_the_background() {
    let http = Http::new(Version::Http2);
    for (trouble, runs_in_all) in [(Trouble::FailBefore, 2), (Trouble::FailAfter, 1)] {
        // The failed commit is looked for only where the renewal says that the claim is gone.
        for down in [Operation::Renew, Operation::Lookup] {
            let (ledger, layer, runs, server) = entries(|layer| layer).await;
            ledger.plan(trouble);
            ledger.records.fail_all(down, Fault::BeforeEffect);

            let first = http.post(&server, "/201", "k", "").await;
            assert_eq!(first.problem(), "not-committed");
            assert!(!first.text().contains("not executed"));
            ledger.records.heal();
            assert_eq!(layer.drain(PATIENCE).await, 0);

            let retry = http.post(&server, "/201", "k", "").await;
            assert_eq!(retry.text(), format!("run {runs_in_all}, attempt {runs_in_all}"), "{trouble:?}, {down:?}");
            assert_eq!((ledger.entries(), runs.total()), (vec![format!("run {runs_in_all}")], runs_in_all));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_the_store_refuses_is_given_and_a_retry_is_told_that_it_was_done() {
    for http in Http::each() {
        let (ledger, _, runs, server) = entries(|layer| layer).await;
        ledger.plan(Trouble::Reject);
        assert_eq!(http.post(&server, "/201", "k", "").await.body, "run 1, attempt 1");
        assert_done_but_not_replayable(&http.post(&server, "/201", "k", "").await);
        assert_eq!(ledger.events(), ["committed"]);
        assert_eq!((ledger.entries(), runs.total()), (vec!["run 1".to_owned()], 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_cannot_prepare_a_transaction_runs_nothing_and_keeps_the_key_free() {
    let (http, (ledger, _, _, server)) = (Http::new(Version::Http1), entries(|layer| layer).await);
    ledger.plan(Trouble::Prepare);
    assert_eq!(http.post(&server, "/201", "k", "").await.problem(), "store-unavailable");
    assert_eq!(http.post(&server, "/201", "k", "").await.body, "run 1, attempt 1");
    assert_eq!(ledger.entries(), ["run 1"]);
}

/// Serves charges that write an entry before they wait.
async fn serve_held(layer: &IdempotencyLayer<Ledger>, charges: &Charges, visits: &Visits) -> Server {
    let charges = charges.clone();
    let handler = post(async move |attempt: Attempt| {
        attempt.transaction::<Pen>().unwrap().write("charge");
        charges.charge().await
    });
    serve(visits.watch(Router::new().route("/pay", handler).layer(layer.clone()))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_does_not_keep_the_run_from_committing() {
    for version in VERSIONS {
        let (ledger, charges, visits) = (Ledger::new(), Charges::held(), Visits::default());
        let layer = transactional(&ledger);
        let server = serve_held(&layer, &charges, &visits).await;

        go_away(version, &server, "k", charges.runs.reach(1)).await;
        visits.dropped.reach(1).await;
        assert_eq!(ledger.entries(), [""; 0]);
        charges.let_go(1);

        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_eq!(ledger.entries(), ["charge"]);
        assert!(Http::new(version).pay(&server, "k").await.is_replay());
    }
}

/// What another process made of a key whose lease it took over.
#[derive(Debug, Clone, Copy)]
enum Successor {
    AtWork,
    Answered,
    Released,
    Mismatch,
}

/// Takes the claim of a run over that goes on, as if its process had been stopped for longer than its lease.
async fn succeed(store: &Ledger, successor: Successor) {
    let token = take_over(store, "k").await;
    match successor {
        Successor::AtWork => {}
        Successor::Answered => answer_as_owner(store, "k", token, "of the successor").await,
        Successor::Released => assert_eq!(store.release(&record("k"), token).await.unwrap(), Fenced::Applied),
        Successor::Mismatch => {
            end_lease(store, "k").await;
            let lease = Lease { term: 20 * PATIENCE, unsettled: Duration::MAX };
            let claim = Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), lease).replacing(token);
            assert!(matches!(store.claim(&record("k"), &claim).await.unwrap(), Claimed::Acquired { .. }));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_lost_its_lease_commits_nothing_and_its_response_does_not_go_out() {
    for http in Http::each() {
        for successor in [Successor::AtWork, Successor::Answered, Successor::Released, Successor::Mismatch] {
            for trouble in [None, Some(Trouble::FailBefore)] {
                let (ledger, charges) = (Ledger::new(), Charges::held());
                let server = serve_held(&transactional(&ledger), &charges, &Visits::default()).await;
                let late = charges.begin(http.pay(&server, "k")).await;
                succeed(&ledger, successor).await;
                trouble.into_iter().for_each(|trouble| ledger.plan(trouble));

                let answer = late.end().await;

                assert_eq!(ledger.entries(), [""; 0], "{successor:?}, {trouble:?}");
                match successor {
                    Successor::AtWork => assert_eq!(answer.problem(), "in-flight"),
                    Successor::Answered => {
                        assert_eq!((answer.is_replay(), answer.text()), (true, "of the successor"));
                    }
                    Successor::Released | Successor::Mismatch => assert_eq!(answer.problem(), "not-committed"),
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_starts_after_the_commit_or_not_at_all() {
    for http in Http::each() {
        let (ledger, runs) = (Ledger::new(), Runs::default());
        let handler = |seen: Seen| {
            Pen::of(&seen.head.extensions).unwrap().write("stream");
            let first = stream::iter([Frame::data(Bytes::from_static(b"data: 1\n\n"))]);
            framed(Response::builder().header("content-type", "text/event-stream"), first.chain(stream::pending()))
        };
        let server = guard(&transactional(&ledger), &runs, handler).await;
        ledger.plan(Trouble::FailBefore);
        assert_eq!(http.post(&server, "/", "k", "").await.problem(), "not-committed");
        assert_eq!(ledger.entries(), [""; 0]);

        let mut response = http.open(keyed(&server, "/", "k").body(Full::default()).unwrap()).await;
        assert_eq!(ledger.entries(), ["stream"]);
        let event = timeout(PATIENCE, response.body_mut().frame()).await.expect("an event in time");
        assert_eq!(event.unwrap().unwrap().into_data().unwrap(), "data: 1\n\n");

        assert_eq!(http.post(&server, "/", "k", "").await.problem(), "not-replayable");
        assert_eq!((ledger.entries().len(), runs.total()), (1, 2));
    }
}
