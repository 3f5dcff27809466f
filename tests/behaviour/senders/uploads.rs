//! Uploads that a client encodes anew for its retry: multipart forms in another order, and gzip with another time.

use std::io::Write;

use axum::body::Body;
use flate2::{Compression, GzBuilder};
use tower_idempotency::{EncryptedStore, EncryptionKeys, Fingerprinter};

use super::*;

const MULTIPART: Line<'_> = ("content-type", "multipart/form-data; boundary=B");
const GZIP: Line<'_> = ("content-encoding", "gzip");

/// Sends two bodies with one key, and returns whether the second is replayed. Otherwise it must be rejected.
async fn is_retry(layer: IdempotencyLayer<impl Store>, lines: &[Line<'_>], bodies: [Vec<u8>; 2]) -> bool {
    let runs = Runs::default();
    let counter = runs.clone();
    let handler = async move || ([("grpc-status", "0")], counter.count().to_string());
    let app = Router::new().fallback(handler).layer(layer);
    let mut is_replay = false;
    for body in bodies {
        let request = lines.iter().chain([&KEY]).fold(Request::post("/"), |head, line| head.header(line.0, line.1));
        let response = app.clone().oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
        is_replay = response.headers().contains_key("idempotent-replayed");
        axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    }
    assert_eq!(runs.total(), 1);
    is_replay
}

/// Each field is the parameters of its `Content-Disposition`, a colon and its value. Bars separate the fields.
fn multipart(fields: &str) -> Vec<u8> {
    let part = |field: &str| {
        let (parameters, value) = field.split_once(':').unwrap();
        format!("--B\r\nContent-Disposition: form-data; {parameters}\r\n\r\n{value}\r\n")
    };
    (fields.split('|').map(part).collect::<String>() + "--B--\r\n").into()
}

fn gzip(time: u32, text: &str) -> Vec<u8> {
    let mut encoder = GzBuilder::new().mtime(time).write(Vec::new(), Compression::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

/// Adds a file name and a checksum to the header.
fn with_checksum(gzip: Vec<u8>, name: &str) -> Vec<u8> {
    let mut header = [&gzip[..10], name.as_bytes(), b"\0"].concat();
    header[3] = 0b1010;
    [&header, &crc32fast::hash(&header).to_le_bytes()[..2], &gzip[10..]].concat()
}

#[tokio::test]
async fn a_multipart_retry_may_reorder_its_fields() {
    let bodies = || {
        [
            r#"name=key:k|name=to:ann|name="file"; filename="é.txt":x|name=to:bob"#,
            r#"name="file"; filename="é.txt":x|name=to:ann|name=to:bob|name=key:k"#,
        ]
        .map(multipart)
    };
    let keyed = IdempotencyLayer::new(EncryptedStore::new(fresh_store(), EncryptionKeys::new(1, [7; 32])));
    assert!(is_retry(keyed.store_timeout(Duration::from_secs(60)), &[MULTIPART], bodies()).await);
    for (layer, expected) in [
        (layer(), true),
        (layer().scope(caller).strict_form("key"), true),
        (layer().fingerprint(Fingerprinter::new().semantic_body()), true),
        (layer().fingerprint(Fingerprinter::new().bytes().multipart()), false),
    ] {
        assert_eq!(is_retry(layer, &[MULTIPART], bodies()).await, expected);
    }
}

#[tokio::test]
async fn parts_whose_order_may_have_a_meaning_have_to_keep_it() {
    for [one, other] in [
        ["name=to:ann", "name=to:bob"],
        ["name=to:ann", r#"NAME="to":bob"#],
        [r#"name="a[][sku]":tea"#, r#"name="a[][n]":1"#],
        ["name=to:ann", "filename=a:bob"],
        ["name=to:ann", "name=cc; name=to:bob"],
        ["name=to:ann", "name=cc; name*=UTF-8''to:bob"],
    ] {
        let bodies = [format!("{one}|{other}"), format!("{other}|{one}")].map(|fields| multipart(&fields));
        assert!(!is_retry(layer(), &[MULTIPART], bodies).await, "{other}");
    }
    let mixed = ("content-type", "multipart/mixed; boundary=B");
    assert!(!is_retry(layer(), &[mixed], ["name=a:1|name=b:2", "name=b:2|name=a:1"].map(multipart)).await);
    assert!(!is_retry(layer(), &[MULTIPART], ["name=a:1|name=b:2", "name=b:1|name=a:2"].map(multipart)).await);
}

#[tokio::test]
async fn a_gzip_retry_may_have_another_time() {
    let bodies = || [1000, 1002].map(|time| gzip(time, "{}"));
    for coding in ["gzip", "GZip", "x-gzip", "br, gzip"] {
        for kind in [JSON.1, "application/x-www-form-urlencoded", MULTIPART.1] {
            assert!(is_retry(layer(), &[(GZIP.0, coding), (JSON.0, kind)], bodies()).await, "{coding} {kind}");
        }
    }
    assert!(is_retry(layer(), &[GZIP], bodies().map(|body| with_checksum(body, "a"))).await);
    assert!(is_retry(layer().agentic_commerce(caller), &[JSON, GZIP], bodies()).await);
}

#[tokio::test]
async fn a_compressed_grpc_message_may_have_another_time() {
    let message = |time, text| {
        let data = gzip(time, text);
        [&[1][..], &u32::try_from(data.len()).unwrap().to_be_bytes(), &data].concat()
    };
    let lines = [(JSON.0, "application/grpc"), ("grpc-encoding", "gzip")];
    assert!(is_retry(layer().grpc(), &lines, [message(1000, "a"), message(1002, "a")]).await);
    assert!(!is_retry(layer().grpc(), &lines, [message(1000, "a"), message(1000, "b")]).await);
    assert!(!is_retry(layer().grpc(), &lines[..1], [message(1000, "a"), message(1002, "a")]).await);
}

#[tokio::test]
async fn every_other_byte_of_gzip_counts_and_so_does_the_time_in_an_uploaded_file() {
    let times = || [1000, 1002].map(|time| gzip(time, "5"));
    assert!(!is_retry(layer(), &[GZIP], ["5", "6"].map(|text| gzip(1000, text))).await);
    assert!(!is_retry(layer(), &[GZIP], ["a", "b"].map(|name| with_checksum(gzip(1000, "5"), name))).await);
    assert!(!is_retry(layer(), &[(JSON.0, "application/gzip")], times()).await);
    assert!(!is_retry(layer(), &[(GZIP.0, "gzip, br")], times()).await);
    assert!(!is_retry(layer().fingerprint(Fingerprinter::new().bytes()), &[GZIP], times()).await);
}
