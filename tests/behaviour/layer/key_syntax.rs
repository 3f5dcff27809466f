//! A layer can restrict the syntax of keys, or allow longer keys.

use std::panic::catch_unwind;

use support::prelude::*;
use tower_idempotency::{IdempotencyKey, KeyError, KeySyntax, Profile, store::RecordId};

#[tokio::test(flavor = "multi_thread")]
async fn a_key_outside_of_the_syntax_is_refused_with_the_reason() {
    let (http, any, uuid) = (Http::new(Version::Http1), KeySyntax::new(), "8E03978e-40d5-43e8-bc93-6894a57f9324");
    for profile in [Profile::Default, Profile::Stripe] {
        for (syntax, good, bad, reason) in [
            (any.max_length(3), "\"a\\\\c\"", "abcd", " 3 "),
            (any.max_length(1024), &"k".repeat(1024), &"k".repeat(1025), " 1024 "),
            (any.quoted_only(), "\"a\"", "a", &KeyError::NotQuoted.to_string()),
            (any.uuid_only(), uuid, &uuid.replace('-', ""), &KeyError::NotUuid.to_string()),
        ] {
            let server = counting(fresh_store(), |layer| layer.key_syntax(syntax).profile(profile)).await;
            let refused = http.post(&server, "/", bad, "").await;
            assert!(refused.problem() == "key-malformed" && refused.detail().contains(reason), "{refused:?}");
            assert!(!refused.detail().contains("255"), "{refused:?}");
            twice(|| http.post(&server, "/", good, "")).await;
            assert_eq!(server.runs_and_records().await, (1, 1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_of_your_own_names_the_configured_limit_too() {
    let own = |layer: IdempotencyLayer<_>| {
        let layer = layer.key_syntax(KeySyntax::new().max_length(3));
        layer.rejection_response(|rejection, response| *response.body_mut() = rejection.detail().into_owned().into())
    };
    let refused = Http::new(Version::Http1).post(&*counting(fresh_store(), own).await, "/", "abcd", "").await;
    assert!(refused.text().contains(" 3 ") && !refused.text().contains("255"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_key_can_be_settled_and_released() {
    let layer = IdempotencyLayer::new(fresh_store()).key_syntax(KeySyntax::new().max_length(1024));
    let id = |key| RecordId::new(Scope::new(""), IdempotencyKey::from_stored(key).unwrap());
    let (paid, unpaid) = ("k".repeat(256), "k".repeat(1024));
    interrupt(&layer, &paid).await;
    interrupt(&layer, &unpaid).await;

    assert_eq!(layer.settle(&id(&paid), &Response::new("paid".into())).await.unwrap(), Settled::Done);
    assert_eq!(layer.release(&id(&unpaid)).await.unwrap(), Settled::Done);
    assert_eq!(charge(&layer, &paid, &Charges::free()).await.text(), "paid");
    assert_eq!(charge(&layer, &unpaid, &Charges::free()).await.headers["x-attempt"], "1");
}

#[test]
fn no_key_has_more_than_1024_characters() {
    assert_eq!(IdempotencyKey::from_stored(&"k".repeat(1025)), Err(KeyError::TooLong));
    for max in [0, 1025] {
        assert!(catch_unwind(|| KeySyntax::new().max_length(max)).is_err(), "{max}");
    }
}

#[test]
fn display_prints_a_key_or_a_scope_and_debug_hides_it() {
    let key = tower_idempotency::IdempotencyKey::new("order-7").unwrap();
    let scope = Scope::new("user/anna");
    assert_eq!(format!("{scope} {key:>8}"), "user/anna  order-7");
    let debug = format!("{scope:?} {key:?}");
    assert!(!debug.contains("anna") && !debug.contains("order"), "{debug}");
}
