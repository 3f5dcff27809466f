//! Keys that stand for a missing value, such as `undefined`, which different operations would share.

use tower_idempotency::{
    IdempotencyKey, KeyError, KeySource, KeySyntax, Once, OnceError, Profile, Rejection, Settled,
    store::{Claim, Lease, Token},
};

use super::*;

const NIL: &str = "00000000-0000-0000-0000-000000000000";

fn placeholders() -> impl Iterator<Item = String> {
    let words = "undefined|null|nil|None|NaN|<nil>|(null)|'None'|[object Object]|<no value>|%!s(<nil>)|Optional.empty";
    let uuids = [NIL.to_owned(), NIL.replace('-', ""), format!("{{{NIL}}}"), format!("urn:uuid:{NIL}")];
    words.split('|').map(str::to_owned).chain(uuids).flat_map(|key| [key.to_uppercase(), key.to_lowercase(), key])
}

#[track_caller]
fn assert_rejected(response: Answer, key: &str) {
    assert!(response.status == 400 && response.problem() == "key-malformed", "{key}: {response:?}");
    assert!(response.detail().contains("missing value"), "{key}: {response:?}");
}

fn webhook(id: KeySource) -> IdempotencyLayer<Fresh> {
    layer().webhook("webhook/bank", id, |_, _| true)
}

#[tokio::test]
async fn a_placeholder_in_a_header_is_rejected_as_malformed() {
    let store = fresh_store();
    let shop = EchoShop::open(layer_on(&store)).await;
    let lenient = EchoShop::open(layer_on(&store).profile(Profile::Stripe)).await;
    for key in placeholders() {
        assert_rejected(shop.post(&[(KEY.0, &format!("\"{key}\""))], "").await, &key);
        assert_rejected(lenient.post(&[(KEY.0, &key)], "").await, &key);
        assert_eq!(shop.post(&[("x-idempotency-key", &key)], "").await.problem(), "key-malformed");
    }
    let uuids = EchoShop::open(layer_on(&store).key_syntax(KeySyntax::new().uuid_only())).await;
    assert_rejected(uuids.post(&[(KEY.0, NIL)], "").await, NIL);
    assert_eq!(store.len().await, 0);
}

#[tokio::test]
async fn a_placeholder_from_any_other_source_is_rejected_as_malformed() {
    let whole_body = KeySource::custom(|_, body| {
        IdempotencyKey::new(str::from_utf8(body).unwrap()).map(Some).map_err(Rejection::KeyMalformed)
    });
    for (source, body) in [
        (KeySource::json("/id"), r#"{"id":"@"}"#),
        (KeySource::json("/id"), r#"{"id":" @ "}"#),
        (KeySource::json_any(["/ID", "/id"]), r#"{"id":"@"}"#),
        (KeySource::json_fields(["/shop", "/id"]), r#"{"shop":7,"id":"@"}"#),
        (KeySource::form("id"), "id=@"),
        (KeySource::header("x-id".parse().unwrap()), ""),
        (whole_body, "@"),
    ] {
        let shop = EchoShop::open(layer().key_source(source)).await;
        for key in placeholders() {
            assert_rejected(shop.post(&[("x-id", &key)], &body.replace('@', &key)).await, &key);
        }
        assert_eq!(shop.runs.total(), 0);
    }
}

#[tokio::test]
async fn the_presets_for_grpc_and_forms_reject_a_placeholder() {
    let grpc = EchoShop::open(layer().grpc()).await;
    let rejected = grpc.post(&[(KEY.0, "<nil>"), (JSON.0, "application/grpc")], "").await;
    assert_eq!(rejected.headers["idempotency-rejection"], "key-malformed");
    let form = EchoShop::open(layer().scope(caller).form("key")).await;
    assert_eq!(form.post(&[], "key=undefined").await.status, 400);
    assert_eq!((grpc.runs.total(), form.runs.total()), (0, 0));
}

#[tokio::test]
async fn a_key_that_only_resembles_a_placeholder_is_accepted() {
    let shop = EchoShop::open(layer()).await;
    for key in
        ["0", "0000", "null-17", "nullable", "order:none", "nina", "(7)", "[objects]", &format!("{}1", &NIL[..35])]
    {
        assert_eq!(shop.post(&[(KEY.0, key)], "").await.status, 201, "{key}");
    }
}

#[tokio::test]
async fn each_event_whose_id_is_a_placeholder_runs_once() {
    for (source, body) in [
        (KeySource::json("/id"), r#"{"id":"undefined","cents":@}"#),
        (KeySource::json_any(["/ID", "/id"]), r#"{"id":"None","cents":@}"#),
        (KeySource::form("id"), "id=null&cents=@"),
        (KeySource::header("webhook-id".parse().unwrap()), "@"),
    ] {
        let shop = EchoShop::open(webhook(source)).await;
        for (cents, is_replay) in [("5", false), ("6", false), ("5", true), ("6", true)] {
            let response = shop.post(&[("webhook-id", NIL)], &body.replace('@', cents)).await;
            assert_eq!((response.status.as_u16(), response.is_replay()), (201, is_replay), "{body}");
        }
    }
}

#[tokio::test]
async fn a_second_event_with_a_placeholder_in_a_field_of_its_id_is_not_acknowledged() {
    let shop = EchoShop::open(webhook(KeySource::json_fields(["/type", "/id"]))).await;
    // The second type is not valid in a key, so its key is a digest.
    for kind in ["paid", "payé"] {
        let event = |cents| format!(r#"{{"type":"{kind}","id":"undefined","cents":{cents}}}"#);
        assert_eq!(shop.post(&[], &event(5)).await.status, 201);
        assert!(shop.post(&[], &event(5)).await.is_replay());
        assert_eq!(shop.post(&[], &event(6)).await.status, 400);
    }
    assert_eq!(shop.runs.total(), 2);
}

#[tokio::test]
async fn an_operator_can_reach_a_record_whose_key_is_a_placeholder() {
    let store = fresh_store();
    let id = Once::new(store.clone()).key("orders", "null").id().unwrap();
    let ended = Lease { term: Duration::ZERO, unsettled: Duration::from_secs(3600) };
    let claim = Claim::new(Token::random(), support::calls::claim().fingerprint, ended);
    let _ = store.claim(&id, &claim).await.unwrap();
    assert_eq!(layer_on(&store).release(&id).await.unwrap(), Settled::Done);
}

#[tokio::test]
async fn a_once_rejects_a_placeholder_instead_of_skipping_the_second_message() {
    let (once, runs) = (Once::new(fresh_store()), Runs::default());
    for key in [once.key("orders", "undefined"), once.key("orders", "NULL"), once.key_from("orders", uuid::Uuid::nil())]
    {
        let runs = runs.clone();
        let error = key.run(async move |_| Ok::<_, ()>(runs.count())).await.unwrap_err();
        assert!(matches!(error, OnceError::Refused(Rejection::KeyMalformed(KeyError::Placeholder))), "{error:?}");
    }
    assert_eq!(runs.total(), 0);
}
