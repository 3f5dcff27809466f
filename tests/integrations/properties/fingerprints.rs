//! Properties of request fingerprints, in the form in which records store them.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{
    Body, Fingerprint, Fingerprinter, IdempotencyKey, IdempotencyLayer, MemoryStore, Outcome, Scope, Store,
    store::RecordId,
};

/// Returns the fingerprint of a POST, as its record has it while the handler runs.
pub(crate) fn fingerprint_by(policy: Fingerprinter, uri: &str, content_type: &str, body: &[u8]) -> Fingerprint {
    thread_local! {
        // One for all: a layer at work has a thread.
        static GUARD: (Runtime, Arc<MemoryStore>, IdempotencyLayer<Arc<MemoryStore>>) = {
            let (runtime, store) = (Builder::new_current_thread().enable_all().build().unwrap(), Arc::default());
            let layer = IdempotencyLayer::new(Arc::clone(&store)).scope(|_| Some(Scope::new("a")));
            (runtime, store, layer)
        };
    }
    GUARD.with(|(runtime, store, layer)| {
        let store = Arc::clone(store);
        let handler = move |_: Request<Body<Full<Bytes>>>| {
            let store = Arc::clone(&store);
            async move {
                let id = RecordId::new(Scope::new("a"), IdempotencyKey::new("k").unwrap());
                let record = store.lookup(&id).await.unwrap().expect("it is in flight");
                let mut response = Response::new(Full::from(record.fingerprint.as_bytes().to_vec()));
                response.extensions_mut().insert(Outcome::NothingDone);
                Ok::<_, Infallible>(response)
            }
        };
        let request = Request::post(uri).header("idempotency-key", "k").header("content-type", content_type);
        let request = request.body(Full::from(body.to_vec())).unwrap();
        let seen = runtime.block_on(async {
            let response = layer.clone().fingerprint(policy).layer(service_fn(handler)).oneshot(request).await.unwrap();
            response.into_body().collect().await.unwrap().to_bytes()
        });
        Fingerprint::from_bytes(seen[..].try_into().expect("the handler has run"))
    })
}

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const JSON_PIECES: &str = r#"{ } [ ] , : "a": "b": "\u0061": 1 1.0 10.50 -0 1e2 1e400 9007199254740992 9007199254740993
    null true false "x" "\u00e9" "é" "\ud800" {"a":1} [[]] """#;

/// Canonical JSON: equal meaning, equal fingerprint; and two bodies that differ in meaning are never taken for one.
pub(crate) fn json(data: &[u8]) {
    // As it is: a changed byte must not go unnoticed, unless both bodies mean the same.
    let raw = of_json(data);
    if !data.is_empty() {
        let at = data.iter().map(|byte| usize::from(*byte)).sum::<usize>() % data.len();
        for byte in [data[at] ^ 1, data[at] ^ 0x20, b' ', b'0'] {
            let mut changed = data.to_vec();
            changed[at] = byte;
            if changed != data && of_json(&changed) == raw {
                let (one, other) = (read(data), read(&changed));
                assert!(one.is_some() && one == other, "{:?} and {:?}", lossy(data), lossy(&changed));
            }
        }
    }

    spellings(data, of_json);
}

/// A document made of the bytes, in two ways to write it, and one that differs.
pub(crate) fn spellings(data: &[u8], of_json: fn(&[u8]) -> Fingerprint) {
    let mut bytes = data.iter().copied();
    let value = document(&mut bytes, 0);
    let (plain, odd) = (value.to_string(), written_oddly(&value));
    assert_eq!(read(odd.as_bytes()), Some(meaning(value.clone())), "the odd way is JSON: {odd}");
    assert_eq!(of_json(plain.as_bytes()), of_json(odd.as_bytes()), "{plain}\n{odd}");
    let other = changed(&value);
    assert_ne!(of_json(plain.as_bytes()), of_json(other.to_string().as_bytes()), "{plain}\n{other}");
}

fn fingerprint(content_type: &str, body: &[u8]) -> Fingerprint {
    fingerprint_by(Fingerprinter::new().bytes().canonical_json().multipart(), "/v1/charges", content_type, body)
}

fn of_json(body: &[u8]) -> Fingerprint {
    fingerprint("application/json", body)
}

pub(crate) fn read(body: &[u8]) -> Option<Value> {
    serde_json::from_slice(body).ok().map(meaning)
}

/// The value with its numbers as doubles, where they are held exactly: `1` and `1.0` mean the same.
fn meaning(value: Value) -> Value {
    match value {
        Value::Number(number) => match (number.as_i128(), number.as_f64()) {
            (Some(whole), Some(double)) if double as i128 != whole => Value::Number(number),
            (_, Some(double)) => Value::from(double),
            _ => Value::Number(number),
        },
        Value::Array(items) => items.into_iter().map(meaning).collect(),
        Value::Object(members) => members.into_iter().map(|(name, value)| (name, meaning(value))).collect(),
        other => other,
    }
}

fn lossy(body: &[u8]) -> String {
    String::from_utf8_lossy(body).into_owned()
}

/// A document whose numbers a double holds exactly.
fn document(bytes: &mut impl Iterator<Item = u8>, depth: usize) -> Value {
    let Some(byte) = bytes.next() else { return Value::Null };
    let kind = if depth > 8 { byte % 5 } else { byte % 8 };
    match kind {
        0 => Value::Null,
        1 => Value::Bool(byte & 8 == 0),
        2 => Value::from(i64::from(byte) - 128),
        3 => Value::from(f64::from(byte) / 8.0 + 0.5),
        4 => Value::from(text(bytes, byte)),
        5 | 6 => (0..byte % 4).map(|_| document(bytes, depth + 1)).collect::<Vec<_>>().into(),
        _ => {
            let members = (0..byte % 5).map(|at| (format!("{at}{}", text(bytes, byte)), document(bytes, depth + 1)));
            Value::Object(members.collect())
        }
    }
}

fn text(bytes: &mut impl Iterator<Item = u8>, length: u8) -> String {
    bytes
        .take(usize::from(length % 7))
        .map(|byte| char::from_u32(u32::from(byte) * 4001).unwrap_or('\u{10FFFD}'))
        .collect()
}

/// The same document, with its members in reverse, white space everywhere, and every character escaped.
fn written_oddly(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(written_oddly).collect();
            format!("\n[ {} ]\t", items.join(" ,\r\n"))
        }
        Value::Object(members) => {
            let write = |(name, value): (&String, &Value)| format!("{} : {}", escaped(name), written_oddly(value));
            let members: Vec<_> = members.iter().rev().map(write).collect();
            format!(" {{\t{}\n}} ", members.join(" , "))
        }
        Value::String(text) => escaped(text),
        Value::Number(number) if number.is_i64() => format!(" {number}.0e0 "),
        other => format!(" {other} "),
    }
}

fn escaped(text: &str) -> String {
    let units: String = text.encode_utf16().map(|unit| format!("\\u{unit:04X}")).collect();
    format!("\"{units}\"")
}

/// Another document: the first scalar is another one.
fn changed(value: &Value) -> Value {
    match value {
        Value::Null => Value::Bool(false),
        Value::Bool(yes) => Value::Bool(!yes),
        Value::Number(_) => Value::from(-4711.25),
        Value::String(text) => Value::from(format!("{text}x")),
        Value::Array(items) => match items.split_first() {
            Some((first, rest)) => [&[changed(first)], rest].concat().into(),
            None => vec![Value::Null].into(),
        },
        Value::Object(members) => {
            let mut members = members.clone();
            members.insert("another".to_owned(), Value::Null);
            Value::Object(members)
        }
    }
}

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const MULTIPART_PIECES: &str = "--b-1 --b-1-- -- b-1 --b-2 - value content-disposition:form-data;name=a";

/// Multipart: the boundary does not count, and every byte of every part does.
pub(crate) fn multipart(data: &[u8]) {
    // As it is, whether it follows RFC 2046 or not: each byte counts.
    let raw = of_multipart("b-1", data);
    assert_eq!(raw, of_multipart("b-1", data));
    if !data.is_empty() {
        let at = data.iter().map(|byte| usize::from(*byte)).sum::<usize>() % data.len();
        for byte in [data[at] ^ 1, b'-', b'\r', b' '] {
            let mut changed = data.to_vec();
            changed[at] = byte;
            // Behind a delimiter it is transport padding (RFC 2046, section 5.1.1), which is no part of anything.
            let may_be_padding = [data[at], byte].iter().all(|byte| [b' ', b'\t'].contains(byte));
            assert!(
                changed == data || may_be_padding || of_multipart("b-1", &changed) != raw,
                "byte {at} of {:?}",
                String::from_utf8_lossy(data)
            );
        }
        assert_ne!(of_multipart("b-1", &data[1..]), raw);
        assert_ne!(of_multipart("b-1", &[data, b"\n"].concat()), raw);
    }

    // Parts made of the bytes: with another boundary they are the same, and with another part they are not.
    let parts: Vec<&[u8]> = data.split(|byte| *byte == b'|').take(6).collect();
    let is_free = |boundary: &[u8]| !data.windows(boundary.len()).any(|window| window == boundary);
    let (one, other) = ("xYzzY-one", "an.Other=Boundary_2");
    if !is_free(one.as_bytes()) || !is_free(other.as_bytes()) {
        return;
    }
    let written = of_multipart(one, &body(one, &parts));
    // In quotes, since the second one is no token.
    assert_eq!(written, of_multipart(other, &body(other, &parts)));
    let mut changed = parts.clone();
    let more = [parts[0], b"!"].concat();
    changed[0] = &more;
    assert_ne!(written, of_multipart(one, &body(one, &changed)));
    changed[0] = parts[0];
    changed.push(b"");
    assert_ne!(written, of_multipart(one, &body(one, &changed)));
}

fn of_multipart(boundary: &str, body: &[u8]) -> Fingerprint {
    let content_type = format!("multipart/form-data; boundary=\"{boundary}\"");
    fingerprint(&content_type, body)
}

fn body(boundary: &str, parts: &[&[u8]]) -> Vec<u8> {
    let mut body = Vec::new();
    for part in parts {
        body.extend_from_slice(format!("--{boundary}\r\n\r\n").as_bytes());
        body.extend_from_slice(part);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    body
}
