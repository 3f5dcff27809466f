//! The middleware's time and memory limits, and what it does not retry.

use axum::body::Body as AxumBody;
use reqwest_middleware::Error;

use super::*;

/// Serves "first, ", and then "second" once it is told to.
async fn serve_in_two_parts(content_type: &'static str) -> (Server, Arc<Notify>, Runs) {
    let (go_on, runs) = (Arc::new(Notify::new()), Runs::default());
    let (told, counted) = (Arc::clone(&go_on), runs.clone());
    let respond = async move || {
        counted.count();
        let parts = stream::iter(["first, "]).chain(stream::once(told.notified_owned().map(|()| "second")));
        ([("content-type", content_type)], AxumBody::from_stream(parts.map(Ok::<_, Infallible>)))
    };
    (serve(Router::new().fallback(respond)).await, go_on, runs)
}

fn is_timed_out(error: &Error) -> bool {
    let Error::Middleware(error) = error else { return error.is_timeout() };
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
}

#[tokio::test]
async fn long_responses_downloads_and_event_streams_arrive_whole_without_being_buffered() {
    for (method, content_type, limit) in [
        (Method::POST, "text/plain", 6),
        (Method::GET, "text/plain", 1000),
        (Method::POST, "text/event-stream; charset=utf-8", 1000),
    ] {
        let (server, go_on, runs) = serve_in_two_parts(content_type).await;
        let client = client(ReqwestMiddleware::new().buffer_limit(limit));
        let response = client.request(method, server.uri("/")).send().await.unwrap();
        assert_eq!(response.url().as_str(), server.uri("/"));
        assert_eq!(response.headers()["content-type"], content_type);
        assert_eq!(response.remote_addr(), Some(server.addr));
        go_on.notify_one();
        assert_eq!((&*response.text().await.unwrap(), runs.total()), ("first, second", 1));
    }
}

#[tokio::test]
async fn a_body_that_stalls_times_out_on_both_sides_of_the_limit() {
    let (server, ..) = serve_in_two_parts("text/plain").await;
    let middleware = ReqwestMiddleware::new().timeout(Duration::from_millis(200));
    let once = client(middleware.clone().policy(RetryPolicy::new().max_attempts(1)));
    assert!(is_timed_out(&once.post(server.uri("/")).send().await.unwrap_err()));

    let response = client(middleware.buffer_limit(6)).post(server.uri("/")).send().await.unwrap();
    assert!(response.text().await.unwrap_err().is_timeout());
}

/// Counts the attempts of a request, and never sends one. Without a socket, time can be paused.
struct Silence(Runs);

#[async_trait::async_trait]
impl reqwest_middleware::Middleware for Silence {
    async fn handle(
        &self,
        _: reqwest::Request,
        _: &mut http::Extensions,
        _: reqwest_middleware::Next<'_>,
    ) -> reqwest_middleware::Result<reqwest::Response> {
        self.0.count();
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_outlasts_the_wait_of_a_server_and_a_call_ends_in_the_stated_time() {
    // The pauses between the attempts are random.
    for (own_timeout, attempts, seconds) in [(None, 7, 315..=345), (Some(Duration::from_secs(400)), 1, 400..=400)] {
        let (runs, start) = (Runs::default(), Instant::now());
        let client = builder().with(ReqwestMiddleware::new()).with(Silence(runs.clone())).build();
        let request = own_timeout.into_iter().fold(client.post("http://127.0.0.1/"), |it, own| it.timeout(own));
        assert!(is_timed_out(&request.send().await.unwrap_err()));
        assert_eq!(runs.total(), attempts);
        assert!(seconds.contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_url_that_cannot_work_fails_at_once() {
    let start = Instant::now();
    for url in ["/v1/charges", "ftp://127.0.0.1/"] {
        assert!(client(ReqwestMiddleware::new()).post(url).send().await.unwrap_err().is_builder(), "{url}");
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn a_streamed_request_is_sent_once_with_a_key() {
    let (till, key) = (Till::open(Case::Busy).await, SentKey::new());
    let request = client(ReqwestMiddleware::new()).post(&till.url).with_extension(key.clone());
    let response = request.body(reqwest::Body::wrap(Full::<Bytes>::from("100 EUR"))).send().await.unwrap();
    assert_eq!((response.status(), till.keys()), (StatusCode::SERVICE_UNAVAILABLE, vec![key.get().unwrap()]));
}

/// Turns an error status into an error.
struct ErrorForStatus;

#[async_trait::async_trait]
impl reqwest_middleware::Middleware for ErrorForStatus {
    async fn handle(
        &self,
        request: reqwest::Request,
        extensions: &mut http::Extensions,
        next: reqwest_middleware::Next<'_>,
    ) -> reqwest_middleware::Result<reqwest::Response> {
        Ok(next.run(request, extensions).await?.error_for_status()?)
    }
}

#[tokio::test]
async fn a_redirect_error_and_the_status_error_of_other_middleware_are_not_retried() {
    for status in [StatusCode::TEMPORARY_REDIRECT, StatusCode::PAYMENT_REQUIRED] {
        let runs = Runs::default();
        let counted = runs.clone();
        let respond = async move || (status, [("location", "/")], counted.count().to_string());
        let server = serve(Router::new().fallback(respond)).await;
        let no_redirect = reqwest::redirect::Policy::custom(|redirect| redirect.error("it is not allowed"));
        let http = reqwest::Client::builder().no_proxy().redirect(no_redirect).build().unwrap();
        let middleware = ReqwestMiddleware::new().policy(RetryPolicy::new().max_attempts(2));
        let client = ClientBuilder::new(http).with(middleware).with(ErrorForStatus).build();
        let error = client.post(server.uri("/")).send().await.unwrap_err();
        assert_eq!((error.is_redirect(), error.is_status()), (status.is_redirection(), status.is_client_error()));
        assert_eq!(runs.total(), 1, "{status}");
    }
}
