//! A step waits only for a limited time for the calls that should come before it.

use futures_util::future::join;
use tokio::time::{Instant, timeout};

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn after_a_failed_call_a_step_waits_five_seconds_and_an_optional_step_only_one() {
    for (is_optional, seconds) in [(false, 5..7), (true, 1..2)] {
        let handler = async move |attempt: Attempt| {
            failing(&attempt, "charge", 502).await.unwrap_err();
            if is_optional {
                attempt.skip_step("mail");
            }
            let start = Instant::now();
            assert!(matches!(step(&attempt, "mail", &Runs::default()).await, Err(StepError::Changed(_))));
            assert!(seconds.contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
            FAILED
        };
        assert_eq!(send(&in_memory(), handler).await, [500]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_may_replay_the_slower_step_of_a_join_before_it_calls_the_faster_one() {
    let handler = async |attempt: Attempt| {
        let book = |name, minutes| {
            attempt.step(name, async move |_| {
                sleep(minutes * MINUTE).await;
                Ok::<_, StatusCode>(())
            })
        };
        if attempt.is_rerun() {
            timeout(Duration::from_secs(1), book("flight", 2)).await.unwrap()?;
            return book("hotel", 1).await.and(CREATED);
        }
        let (hotel, flight) = join(book("hotel", 1), book("flight", 2)).await;
        hotel.and(flight).and(FAILED)
    };
    assert_eq!(send(&in_memory(), handler).await, [500, 201]);
}
