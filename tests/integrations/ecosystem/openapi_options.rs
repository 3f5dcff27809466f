//! The OpenAPI description follows the layer's options and preset, and keeps what the document already says.

use std::time::Duration;

use serde_json::{Value, json};
use tower_idempotency::{IdempotencyLayer, KeySource, MemoryStore, Outcome};
use utoipa::{Modify, openapi::OpenApi};

type Layer = IdempotencyLayer<MemoryStore>;

fn layer() -> Layer {
    Layer::new(MemoryStore::new())
}

fn webhook() -> Layer {
    layer().webhook("bank", KeySource::json("/id"), |_, _| true)
}

/// Returns the document of one path after the layer has modified it.
fn documented(layer: &Layer, path: Value) -> Value {
    let api = json!({ "openapi": "3.1.0", "info": { "title": "Shop", "version": "1" }, "paths": { "/": path } });
    let mut api: OpenApi = serde_json::from_value(api).unwrap();
    layer.modify(&mut api);
    serde_json::to_value(api).unwrap()
}

fn operation(layer: &Layer, operation: Value) -> Value {
    documented(layer, json!({ "post": operation }))["paths"]["/"]["post"].take()
}

/// Returns the parameter with which the layer describes its key header.
fn key_header(layer: &Layer) -> Value {
    operation(layer, json!({ "responses": {} }))["parameters"][0].take()
}

#[test]
fn the_key_header_is_added_unless_it_is_described_already_or_the_key_is_in_the_body() {
    let in_body = || layer().key_source(KeySource::json("/id"));
    for (layer, name, place, is_added) in [
        (layer(), "X-Tenant", "header", true),
        (layer(), "Idempotency-Key", "query", true),
        (layer(), "idempotency-KEY", "header", false),
        (layer(), "X-Idempotency-Key", "header", false),
        (in_body(), "X-Tenant", "header", false),
    ] {
        let own = json!([{ "name": name, "in": place, "required": false }]);
        let in_operation = json!({ "post": { "parameters": own, "responses": {} } });
        let in_path = json!({ "parameters": own, "post": { "responses": {} } });
        for (path, before) in [(in_operation, 1), (in_path, 0)] {
            let api = documented(&layer, path);
            let parameters = api["paths"]["/"]["post"]["parameters"].as_array().map_or(0, Vec::len);
            assert_eq!(parameters, before + usize::from(is_added), "{name} in the {place}");
        }
    }
}

#[test]
fn a_retention_of_one_hour_is_described_in_the_singular() {
    for (minutes, ending) in [
        (59, "the first response."),
        (60, "the first response for 1 hour."),
        (119, "the first response for 1 hour."),
        (120, "the first response for 2 hours."),
    ] {
        let header = key_header(&layer().retention(Duration::from_secs(minutes * 60)));
        let description = header["description"].as_str().unwrap();
        assert!(description.ends_with(ending), "{minutes} minutes: {description}");
    }
}

#[test]
fn only_a_response_that_the_layer_can_store_has_the_replay_marker() {
    let statuses = ["200", "404", "421", "429", "500", "5XX"];
    let responses = Value::from_iter(statuses.map(|status| (status, json!({ "description": "Own" }))));
    for (layer, expected) in [
        (layer(), &["200", "404", "500", "5XX"][..]),
        (layer().agentic_commerce(|_| None), &["200", "404", "5XX"]),
        (webhook(), &["200", "5XX"]),
        (layer().outcome(|_| Outcome::Done), &statuses),
    ] {
        let after = operation(&layer, json!({ "responses": responses }));
        let is_marked = |status: &&str| after["responses"][*status]["headers"]["Idempotent-Replayed"].is_object();
        assert_eq!(Vec::from_iter(statuses.into_iter().filter(is_marked)), expected);
    }
}

#[test]
fn a_webhook_has_the_rejection_of_a_signature_and_none_that_concerns_callers_or_replays() {
    let names = ["bad-signature", "key-reused", "not-replayable", "unknown-caller"];
    for (layer, expected) in [(webhook(), &names[..1]), (layer().scope(|_| None), &names[1..])] {
        let after = operation(&layer, json!({ "responses": {} }));
        let responses = after["responses"].as_object().unwrap();
        let has_example = |name: &&str| {
            responses
                .values()
                .any(|response| response["content"]["application/problem+json"]["examples"][*name].is_object())
        };
        assert_eq!(Vec::from_iter(names.into_iter().filter(has_example)), expected);
        assert!(!responses.contains_key("200"), "a duplicate's success is no rejection");
    }
}

#[test]
fn the_schema_of_a_problem_is_added_only_if_a_response_refers_to_it() {
    for (layer, method, is_added) in
        [(layer(), "post", true), (layer(), "get", false), (layer().agentic_commerce(|_| None), "post", false)]
    {
        let api = documented(&layer, json!({ method: { "responses": {} } }));
        assert_eq!(api["components"]["schemas"]["IdempotencyProblem"].is_object(), is_added, "{api}");
        assert_eq!(api.get("components").is_some(), is_added, "{api}");
    }
}

#[test]
fn a_header_that_a_response_already_describes_stays_as_it_is() {
    let own = json!({ "description": "Own", "schema": { "type": "string" } });
    let response = json!({ "description": "Own", "headers": { "idempotent-replayed": own } });
    let after = operation(&layer(), json!({ "responses": { "200": response } }));
    assert_eq!(after["responses"]["200"], response);
}
