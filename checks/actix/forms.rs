//! HTML forms from users who are not logged in.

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
