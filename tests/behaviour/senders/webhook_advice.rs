//! The layer of `docs/webhooks.md` with further options, and the dependencies that the page names.

use axum::routing::post;
use support::read;
use tower_idempotency::{
    MemoryStore, OnOutage, Rejection,
    testing::{Fault, Faulty, Operation},
};

use super::{
    recipes::stripe::stripe,
    stripe::{ENDPOINT, PATH, SECRET, deliver, deliver_with},
    *,
};

fn app(layer: IdempotencyLayer<impl Store>, runs: &Runs) -> Router {
    let runs = runs.clone();
    Router::new().route(PATH, post(async move || runs.count().to_string())).route_layer(layer)
}

fn event() -> Value {
    serde_json::json!({ "id": "evt_1" })
}

#[tokio::test(start_paused = true)]
async fn failing_open_handles_each_signed_delivery_of_an_outage_and_remembers_none() {
    for (on_outage, status, total) in [(OnOutage::Refuse, 503, 1), (OnOutage::Proceed, 200, 3)] {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        let runs = Runs::default();
        let app = app(stripe(Arc::clone(&store), ENDPOINT, SECRET.to_owned()).on_outage(on_outage), &runs);
        store.fail_all(Operation::Claim, Fault::BeforeEffect);
        assert_eq!(deliver_with("forged", &app, &event()).await, 400);
        for _ in 0..2 {
            assert_eq!(deliver(&app, &event()).await, status);
        }
        store.heal();
        assert_eq!(deliver(&app, &event()).await, 200);
        assert_eq!(runs.total(), total);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_signature_can_get_401_while_an_outage_keeps_its_503() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = stripe(Arc::clone(&store), ENDPOINT, SECRET.to_owned()).rejection_response(|rejection, response| {
        if matches!(rejection, Rejection::BadSignature) {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
        }
    });
    let app = app(layer, &Runs::default());
    assert_eq!(deliver_with("forged", &app, &event()).await, 401);
    let unsigned = Request::post(PATH).body(String::new()).unwrap();
    assert_eq!(app.clone().oneshot(unsigned).await.unwrap().status(), 401);
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    assert_eq!(deliver(&app, &event()).await, 503);
}

#[test]
#[should_panic = "empty secret"]
fn a_blank_secret_is_a_mistake() {
    let _ = stripe(MemoryStore::new(), ENDPOINT, " \n".to_owned());
}

#[test]
fn the_page_names_the_versions_that_its_code_is_tested_with() {
    let page = read("docs/webhooks.md");
    let manifest = read("tests/libraries/Cargo.toml");
    let printed = page.split_once("```toml\n").unwrap().1.split_once("```").unwrap().0;
    let version = |line: &str| line.split('"').nth(1).unwrap().to_owned();
    let in_text = page.split('`').find(|code| code.starts_with("standardwebhooks = ")).unwrap();
    let dependencies = Vec::from_iter(printed.lines().chain([in_text]).filter_map(|line| line.split_once(" = ")));
    assert!(!dependencies.is_empty());
    for (name, printed) in dependencies {
        let tested = manifest.lines().find_map(|line| line.strip_prefix(&format!("{name} = "))).expect(name);
        assert!(format!("{}.", version(tested)).starts_with(&format!("{}.", version(printed))), "{name}");
    }
}
