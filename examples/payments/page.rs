//! The page at `/`, where you can pay, retry, hang up and crash the server.

use std::{error::Error, net::SocketAddr, process, time::Duration};

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse,
    routing::{get, post},
};
use tower_idempotency::Profile;
use uuid::Uuid;

use crate::{charges::Shop, options::Options};

/// The page's JavaScript modules, each with its path.
const SCRIPTS: [(&str, &str); 9] = [
    ("/actions.js", include_str!("page/actions.js")),
    ("/card.js", include_str!("page/card.js")),
    ("/element.js", include_str!("page/element.js")),
    ("/input.js", include_str!("page/input.js")),
    ("/ledger.js", include_str!("page/ledger.js")),
    ("/page.js", include_str!("page/page.js")),
    ("/payment.js", include_str!("page/payment.js")),
    ("/request.js", include_str!("page/request.js")),
    ("/words.js", include_str!("page/words.js")),
];

/// The text that is printed at the start, with a new key each time.
pub(crate) fn greeting(options: &Options, address: SocketAddr) -> String {
    let quote = quote(options);
    let key = &Uuid::new_v4().simple().to_string()[..8];
    let charge = |key: &str| {
        format!(
            "http://{address}/v1/charges -H 'Idempotency-Key: {quote}{key}{quote}' -H 'Content-Type: application/json' \
             -H 'Authorization: Bearer sk_anna' -d '{{\"amount\": 1999, \"currency\": \"EUR\", \"customer_id\": \"cus_7\"}}'"
        )
    };
    format!(
        "listening on http://{address}

Open http://{address}/ in a browser. Or make a charge from another terminal, and then make it again:

  curl -i {first}

Send 20 requests at once with one key, and look at the charges:

  seq 20 | xargs -I@ -P 20 curl -s -o /dev/null -w '%{{http_code}}\\n' {second}
  curl http://{address}/v1/charges
",
        first = charge(&format!("try-{key}")),
        second = charge(&format!("many-{key}")),
    )
}

/// Returns the quote that surrounds a key in its header, if the profile needs one.
fn quote(options: &Options) -> &'static str {
    if options.profile == Profile::Ietf { "\"" } else { "" }
}

/// Serves the page's files, and the `/crash` route if `--allow-crash` is set.
pub(crate) fn routes(options: &Options, address: SocketAddr) -> Result<Router<Shop>, Box<dyn Error>> {
    let file = |media_type: &'static str, text: String| {
        // The browser runs only this page's scripts, and contacts no other server.
        let policy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:";
        let headers = [(header::CONTENT_TYPE, media_type), (header::CONTENT_SECURITY_POLICY, policy)];
        get(async move || (headers, text).into_response())
    };
    let html = include_str!("page/index.html").replace("{crash}", if options.allow_crash { "on" } else { "off" });
    let html = html.replace("{quote}", quote(options));
    let mut routes = Router::new()
        .route("/", file("text/html; charset=utf-8", html))
        .route("/style.css", file("text/css; charset=utf-8", include_str!("page/style.css").to_owned()));
    for (path, script) in SCRIPTS {
        routes = routes.route(path, file("text/javascript; charset=utf-8", script.to_owned()));
    }
    match options.allow_crash {
        false => Ok(routes),
        true if address.ip().is_loopback() => {
            Ok(routes.route("/crash", post(async move |headers| crash(&headers, address))))
        }
        true => Err(format!("--allow-crash needs an address that only this machine can reach, not {address}").into()),
    }
}

/// Ends this process a second later, as `kill -9` does, and restarts the server.
fn crash(headers: &HeaderMap, address: SocketAddr) -> StatusCode {
    // A page of another site cannot send this header.
    if !headers.contains_key("demo-crash") {
        return StatusCode::FORBIDDEN;
    }
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(1)).await;
        start_again(address);
    });
    StatusCode::ACCEPTED
}

/// Replaces this process with a shell that restarts the server. Nothing is closed or flushed.
#[cfg(unix)]
fn start_again(address: SocketAddr) {
    use std::os::unix::process::CommandExt;

    let mut shell = process::Command::new("sh");
    shell.args(["-c", r#"sleep 1; exec "$0" "$@""#]).args(std::env::args_os());
    // The last `--listen` wins. It names the current port, because port 0 would pick a different one.
    let error = shell.args(["--listen", &address.to_string()]).exec();
    eprintln!("cannot start again: {error}");
    process::abort()
}

/// Aborts the process. On this platform, you have to restart the server manually.
#[cfg(not(unix))]
fn start_again(_: SocketAddr) {
    process::abort()
}
