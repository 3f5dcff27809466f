//! A client that retries says why, because a mistake in its configuration can look like an outage.

use reqwest_middleware::ClientBuilder;
use support::log::Log;
use tower_idempotency::client::ReqwestMiddleware;

use super::*;

fn retries(log: &Log) -> Vec<String> {
    log.lines(&[" WARN ", "event=\"request_retried\""])
}

#[tokio::test(start_paused = true)]
async fn the_first_failure_that_is_retried_is_logged_with_its_cause() {
    const RUNNING: Does = Answer(409, &[("retry-after", "1")]);
    const CREATED: Does = Answer(201, &[]);
    let courses: [(&[Does], _); 5] = [
        (&[Break], Some("the connection broke")),
        (&[Answer(503, &[]), Break, CREATED], Some("503")),
        (&[RUNNING, Answer(502, &[]), CREATED], Some("502")),
        (&[RUNNING, CREATED], None),
        (&[Answer(400, &[])], None),
    ];
    for (course, cause) in courses {
        let (log, _guard) = Log::start();
        let _ = play(RetryPolicy::new(), keyed(), course).await;
        assert_eq!(retries(&log).len(), usize::from(cause.is_some()), "{}", log.text());
        assert!(cause.is_none_or(|cause| retries(&log)[0].contains(cause)), "{}", log.text());
    }
}

#[tokio::test]
async fn an_https_address_without_tls_is_logged_without_its_url() {
    let server = serve(Router::new()).await;
    let url = format!("https://{}/charges?token=secret", server.addr);
    let policy = || RetryPolicy::new().max_attempts(2);
    let (log, _guard) = Log::start();

    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let client = ClientBuilder::new(http).with(ReqwestMiddleware::new().policy(policy())).build();
    client.post(&url).send().await.unwrap_err();

    let hyper = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let stack = ServiceBuilder::new().layer(KeyLayer::new()).layer(RetryLayer::new(policy()));
    let client = stack.layer(BufferLayer::new()).service(hyper);
    client.oneshot(Request::post(&url).body(Full::default()).unwrap()).await.unwrap_err();

    let lines = retries(&log);
    assert_eq!(lines.len(), 2, "{}", log.text());
    assert!(lines.iter().all(|line| line.contains("scheme") && !line.contains("secret")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_url_in_the_text_of_an_error_is_not_logged() {
    for url in ["(http://shop.example/pay/secret)", "\"/pay?token=secret\"", "anna:secret@shop.example"] {
        let (log, _guard) = Log::start();
        let server = service_fn(async |_| Err::<Response<()>, _>(BoxError::from(format!("cannot reach {url} now"))));
        let client = ServiceBuilder::new().layer(RetryLayer::new(RetryPolicy::new())).service(server);
        client.oneshot(keyed()).await.unwrap_err();
        assert!(retries(&log)[0].contains("cannot reach [URL] now"), "{}", log.text());
    }
}
