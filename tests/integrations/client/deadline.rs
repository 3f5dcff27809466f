//! How long the client keeps retrying: through a lease and an outage, up to its deadline, and within configured limits.

use super::*;

const IN_FLIGHT: Does = Answer(409, &[("retry-after", "1")]);

/// Sends payments at once to a server that is down, then blocks their keys for a lease, and then responds.
async fn pay_during_a_crash(policy: RetryPolicy, payments: usize, down: u64) -> Vec<Option<StatusCode>> {
    let start = Instant::now();
    let server = service_fn(move |_: Request<Full<Bytes>>| async move {
        let status = match start.elapsed().as_secs() {
            second if second < down => return Err("the connection was refused"),
            second if second < down + 30 => 409,
            _ => 201,
        };
        Ok(Response::builder().status(status).header("retry-after", "1").body(()).unwrap())
    });
    let client = ServiceBuilder::new().layer(RetryLayer::new(policy)).service(server);
    let results = join_all((0..payments).map(|_| client.clone().oneshot(keyed()))).await;
    results.into_iter().map(|result| result.ok().map(|response| response.status())).collect()
}

#[tokio::test(start_paused = true)]
async fn all_payments_in_flight_outlast_a_crash() {
    for policy in [RetryPolicy::new, || RetryPolicy::new().max_attempts(13)] {
        for (payments, down) in [(1, 0), (20, 0), (200, 0), (20, 2), (200, 2)] {
            let statuses = pay_during_a_crash(policy(), payments, down).await;
            assert_eq!(statuses, vec![Some(StatusCode::CREATED); payments], "down for {down} s");
        }
    }
    assert_eq!(pay_during_a_crash(RetryPolicy::new(), 200, 80).await, [Some(StatusCode::CREATED); 200]);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_running_request_spends_no_budget() {
    let policy = RetryPolicy::new().budget(TpsBudget::new(Duration::from_secs(10), 0, 0.0));
    assert_eq!(pay_during_a_crash(policy, 20, 0).await, [Some(StatusCode::CREATED); 20]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_default_budget_slows_retries_down() {
    let policy = RetryPolicy::new();
    let played = join_all((0..500).map(|_| play(policy.clone(), keyed(), &[Break, Answer(201, &[])]))).await;
    assert!(played.iter().all(|(status, _)| status.is_ok()));
    assert_eq!(played.iter().filter(|(_, tries)| tries[1] < Duration::from_secs(5)).count(), 100);
}

#[tokio::test(start_paused = true)]
async fn an_empty_default_budget_ends_the_retries_of_requests_without_a_key() {
    let policy = RetryPolicy::new();
    let get = |_| play(policy.clone(), Request::new(Full::default()), &[Break, Answer(200, &[])]);
    let played = join_all((0..500).map(get)).await;
    assert_eq!(played.iter().filter(|(_, tries)| tries.len() > 1).count(), 100);
}

#[tokio::test(start_paused = true)]
async fn by_default_the_last_attempt_begins_after_five_minutes() {
    for does in [IN_FLIGHT, Break, Answer(500, &[])] {
        let (_, tries) = play(RetryPolicy::new(), keyed(), &[does]).await;
        let last = tries.last().unwrap().as_millis();
        assert!((299_000..=300_001).contains(&last), "{tries:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn max_attempts_bounds_every_kind_of_retry() {
    for does in [IN_FLIGHT, Break, Answer(503, &[])] {
        for attempts in [1, 3, 50] {
            let (_, tries) = play(RetryPolicy::new().max_attempts(attempts), keyed(), &[does]).await;
            assert_eq!(tries.len(), attempts as usize);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_key_has_five_attempts() {
    let (_, tries) = play(RetryPolicy::new(), Request::new(Full::default()), &[Break]).await;
    assert_eq!(tries.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn the_first_bound_that_is_reached_ends_the_retries() {
    let policy = RetryPolicy::new().deadline(Duration::from_secs(5));
    let (_, tries) = play(policy.clone().max_attempts(50), keyed(), &[Break]).await;
    assert_eq!(tries.last().unwrap().as_secs(), 5);
    assert_eq!(play(policy.clone().max_attempts(2), keyed(), &[Break]).await.1.len(), 2);
    let (_, tries) = play(policy, keyed(), &[Answer(503, &[("retry-after", "6")])]).await;
    assert_eq!(tries.len(), 1, "the server asks for more time than is left");
}

#[tokio::test(start_paused = true)]
async fn the_deadline_of_each_request_counts_from_the_start_of_its_first_attempt() {
    let runs = Runs::default();
    let counted = runs.clone();
    let server = service_fn(move |_: Request<Full<Bytes>>| {
        counted.count();
        sleep(Duration::from_secs(70)).map(|()| Err::<Response<()>, _>("timed out"))
    });
    let mut client = ServiceBuilder::new().layer(RetryLayer::new(RetryPolicy::new())).service(server);
    for total in [5, 10] {
        client.ready().await.unwrap().call(keyed()).await.unwrap_err();
        assert_eq!(runs.total(), total);
    }
}
