//! The README's table of what a client gets, with the layer of its first example, and its `curl` command.

use support::prelude::*;

type Layer = IdempotencyLayer<MemoryStore>;

async fn shop(charges: &Charges, options: fn(Layer) -> Layer) -> Server {
    let charges = charges.clone();
    let handler = post(async move || ([("set-cookie", "seen=1")], charges.charge().await));
    let routes = Router::new().route("/pay", handler.clone().patch(async || ())).route("/other", handler);
    serve(routes.route_layer(options(IdempotencyLayer::new(MemoryStore::new())))).await
}

#[tokio::test]
async fn a_key_runs_once_and_gets_409_while_it_runs_then_a_replay_and_400_for_another_request() {
    let charges = Charges::held();
    let server = shop(&charges, |layer| layer).await;
    let http = Http::new(Version::Http1);

    let running = charges.begin(http.pay(&server, "k")).await;
    assert_eq!(http.pay(&server, "k").await.problem(), "in-flight");
    let first = running.end().await;
    assert!(!first.is_replay() && first.headers.contains_key("set-cookie"));

    let retry = http.pay(&server, "k").await;
    assert!(retry.is_replay() && !retry.headers.contains_key("set-cookie"));
    assert_eq!((retry.status, retry.body), (first.status, first.body));

    for (method, path, body) in [("PATCH", "/pay", "{}"), ("POST", "/other", "{}"), ("POST", "/pay", "[]")] {
        let changed = http.send(keyed(&server, path, "k").method(method).body(Full::from(body)).unwrap());
        let changed = changed.await.unwrap();
        assert_eq!((changed.status.as_u16(), &*changed.problem()), (400, "key-reused"));
    }
    assert_eq!(charges.runs.total(), 1);
}

#[tokio::test]
async fn a_request_without_a_key_passes_through_unless_a_key_is_required() {
    let charges = Charges::free();
    for (server, status) in
        [(shop(&charges, |layer| layer).await, 201), (shop(&charges, Layer::require_key).await, 400)]
    {
        for _ in 0..2 {
            let request = Request::post(server.uri("/pay")).body(Full::default()).unwrap();
            assert_eq!(Http::new(Version::Http1).send(request).await.unwrap().status, status);
        }
        assert_eq!(charges.runs.total(), 2);
    }
}

#[cfg(unix)]
#[test]
fn the_curl_command_makes_one_charge_in_the_demo_and_then_gets_its_replay() {
    use super::{program::Example, project::blocks};

    support::servers::installed(support::servers::in_path("curl"), "curl", "curl");
    let example = Example::start(&[]);
    let readme = support::read("README.md");
    let command = blocks(&readme, "sh").find(|block| block.starts_with("curl ")).unwrap();
    let command = command.replace("127.0.0.1:3000", &example.address);
    let send = || {
        let output = std::process::Command::new("sh").arg("-c").arg(&command).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let first = send();
    let retry = send();
    assert!(first.starts_with("HTTP/1.1 201 ") && !first.contains("idempotent-replayed"), "{first}");
    assert!(retry.starts_with("HTTP/1.1 201 ") && retry.contains("idempotent-replayed: true"), "{retry}");
    assert_eq!(first.lines().last(), retry.lines().last());
    assert_eq!(example.ledger().len(), 1);
}
