//! What Back does in Chromium, with each `Cache-Control` that the guide names.

use std::sync::{Arc, Mutex};

use http::HeaderMap;

use super::*;

fn list() -> Html<String> {
    let form = |item| {
        let (key, button) = (recipe::hidden_field(), format!(r#"<button id="{item}" name="item" value="{item}">"#));
        format!(r#"<form method="post" action="/cart">{key}{button}Add</button></form>"#)
    };
    Html(format!("<!doctype html>{}{}", form("tea"), form("milk")))
}

fn cart(headers: &HeaderMap) -> String {
    let mut cookies = headers["cookie"].to_str().unwrap().split("; ");
    cookies.find_map(|cookie| cookie.strip_prefix("cart=")).unwrap_or_default().to_owned()
}

#[tokio::test]
#[ignore = "needs Chromium; `just release-check` runs it"]
async fn after_back_in_chromium_a_cart_loses_nothing_and_no_store_gives_new_keys() {
    let add = async |headers: HeaderMap, body: String| {
        let cookie = format!("cart={}{}.; Path=/", cart(&headers), body.rsplit('=').next().unwrap());
        ([("set-cookie", cookie)], Redirect::to("/cart"))
    };
    let guide = read("docs/forms.md");
    let script = guide.lines().find(|line| line.starts_with("<script>")).unwrap().to_owned();
    let reloading = async move || ([("cache-control", "no-store")], Html(list().0.replace("/cart", "/kept") + &script));
    // This cart is on the server, so adding to it changes no cookie.
    let kept = Arc::new(Mutex::new(String::new()));
    let keep = async |kept: State<Arc<Mutex<String>>>, body: String| {
        *kept.lock().unwrap() += &format!("{}.", body.rsplit('=').next().unwrap());
        Redirect::to("/kept")
    };
    let show = async |kept: State<Arc<Mutex<String>>>| kept.lock().unwrap().clone();
    let empty = async |kept: State<Arc<Mutex<String>>>| kept.lock().unwrap().clear();
    let forms = Router::new()
        .route("/list/script", get(reloading))
        .route("/kept", get(show).post(keep).delete(empty))
        .with_state(kept)
        .route("/list", get(async || list()))
        .route("/list/no-store", get(async || ([("cache-control", "no-store")], list())))
        .route("/cart", get(async |headers: HeaderMap| cart(&headers)).post(add));
    let sessions = SessionManagerLayer::new(tower_sessions::MemoryStore::default());
    browse("history.mjs", &serve(guard(forms, MemoryStore::new(), sessions)).await, &[]).await;
}
