//! A 421, after which a client sends the same request to another instance.

use http::HeaderName;
use tower_idempotency::KeySource;

use super::*;

type Options = fn(IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh>;

fn in_header() -> KeySource {
    KeySource::header(HeaderName::from_static(KEY.0))
}

#[tokio::test]
async fn a_421_releases_its_key_in_every_mode_and_preset() {
    let configurations: [(&str, Options); 7] = [
        ("plain", |layer| layer),
        ("recommended", |layer| layer.recommended().scope(caller)),
        ("resumable", |layer| layer.resumable().scope(caller)),
        ("webhook", |layer| layer.webhook("bank", in_header(), |_, _| true)),
        ("agentic commerce", |layer| layer.agentic_commerce(caller)),
        ("gRPC", |layer| layer.grpc()),
        ("form", |layer| layer.form("key").key_source(in_header()).scope(caller)),
    ];
    for (name, options) in configurations {
        let shop = EchoShop::open(options(layer())).await;
        assert_eq!(shop.post(&[KEY, JSON, ("x-status", "421")], "{}").await.status, 421, "{name}");
        let retry = shop.post(&[KEY, JSON], "{}").await;
        assert_eq!((retry.status.as_u16(), json(&retry)["attempt"].as_u64()), (201, Some(1)), "{name}");
        assert!(shop.post(&[KEY, JSON], "{}").await.is_replay(), "{name}");
    }
}
