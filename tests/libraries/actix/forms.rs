//! HTML forms from users who are not logged in.

use std::sync::Arc;

use tower_idempotency::testing::{Faulty, Operation};

use crate::support::*;

const ANNA: &str = "content-type: application/x-www-form-urlencoded\r\ncookie: theme=dark; visitor=anna\r\n";

async fn order(gate: Data<Gate>, body: String) -> HttpResponse {
    if !body.contains("tea") {
        return HttpResponse::UnprocessableEntity().body("we only sell tea");
    }
    let number = gate.pass().await;
    HttpResponse::SeeOther()
        .append_header(("location", format!("/orders/{number}")))
        .append_header(("set-cookie", format!("order={number}")))
        .finish()
}

#[actix_web::test]
async fn a_guest_corrects_a_form_and_double_clicks_and_gets_one_order_with_its_cookie() {
    let server = guarded(&layer().form("key").scope_cookie("visitor"), order);
    assert_eq!(server.post("/", ANNA, "key=k&item=coffee").await.status, 422);
    let head = format!("{ANNA}content-length: 14\r\n");
    let first = server.begin("/", &head, "key=k&item=tea").await;
    server.gate.reached().await;
    first.disconnect().await;
    let second = server.begin("/", &head, "key=k&item=tea").await;
    server.gate.open();
    let second = second.response().await;
    assert!(second.status == 303 && second.replayed().is_some(), "{second:?}");
    assert_eq!([second.values("location"), second.values("set-cookie")], [["/orders/1"], ["order=1"]]);

    let other = server.post("/", &ANNA.replace("anna", "ben"), "key=k&item=tea").await;
    assert_eq!(other.values("set-cookie"), ["order=2"]);
    let changed = server.post("/", ANNA, "key=k&item=green+tea").await;
    assert_eq!(changed.values("content-type"), ["text/html; charset=utf-8"]);
    assert!(changed.body.contains("key-reused"), "{changed:?}");
}

#[actix_web::test]
async fn a_multipart_form_is_replayed_with_another_boundary() {
    let server = guarded(&layer().recommended().actix_scope_from(|user: User| user.0).form("key"), order);
    server.gate.open();
    for boundary in ["AAA", "BBB"] {
        let head = format!("{}content-type: multipart/form-data; boundary={boundary}\r\n", crate::support::ANNA);
        let body = format!("--{boundary}\r\ncontent-disposition: form-data; name=key\r\n\r\ntea\r\n--{boundary}--");
        assert_eq!(server.post("/", &head, &body).await.values("set-cookie"), ["order=1"]);
    }
}

#[actix_web::test]
async fn another_path_is_always_rejected_and_other_values_only_by_a_strict_form() {
    for (is_strict, other_values) in [(false, 303), (true, 400)] {
        for (path, form, status) in [
            ("/save", "key=k&tea=1", 303),
            ("/save", "key=k&tea=2", other_values),
            ("/save?tea=2", "key=k&tea=1", other_values),
            ("/delete", "key=k&tea=1", 400),
        ] {
            let store = Arc::new(Faulty::new(MemoryStore::new()));
            let layer = IdempotencyLayer::new(Arc::clone(&store)).scope_cookie("visitor").wait(PATIENCE);
            let server = guarded(&if is_strict { layer.strict_form("key") } else { layer.form("key") }, order);
            let head = format!("{ANNA}accept: text/html\r\ncontent-length: 11\r\n");
            let first = server.begin("/save", &head, "key=k&tea=1").await;
            server.gate.reached().await;
            first.disconnect().await;
            let second = server.begin(path, &head, form).await;
            // A changed form looks the record up, and an equal one gets its replay whenever it arrives.
            let is_equal = (path, form) == ("/save", "key=k&tea=1");
            eventually(async || is_equal || store.calls(Operation::Lookup) > 0).await;
            server.gate.open();
            let second = second.response().await;
            assert_eq!((second.status, second.values("set-cookie")), (status, vec!["order=1"]), "{path} {form}");
            assert_eq!(second.body.contains(r#"href="/orders/1""#), status == 400);
            assert!(second.values("idempotent-form").is_empty());
        }
    }
}
