//! A step waits only for a limited time for the calls that should come before it.

use futures_util::future::join;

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
async fn a_step_waits_again_for_a_failed_call_that_was_repeated_since_the_last_wait() {
    let gives_up = "try { step a { fail } }; try { step b }";
    let branches = "join { step b; do { sleep 1s; step a } }";
    let repeats = format!("{gives_up}; try {{ step a {{ fail }} }}; {branches}");
    check(RESUMABLE, &[(&repeats, "ran a, b got Changed, ran a, ran a, ran b, 201")]).await;
    check(RESUMABLE, &[(&format!("{gives_up}; {branches}"), "ran a, b got Changed, b got Changed, ran a, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_waits_for_another_branch_that_repeats_its_failed_call() {
    let handler = async |attempt: Attempt| {
        let repeating = async {
            failing(&attempt, "charge", 502).await.unwrap_err();
            sleep(Duration::from_secs(2)).await;
            step(&attempt, "charge", &Runs::default()).await
        };
        let other = async {
            sleep(Duration::from_secs(1)).await;
            step(&attempt, "label", &Runs::default()).await
        };
        let (charged, labelled) = join(repeating, other).await;
        charged.and(labelled).and(CREATED)
    };
    assert_eq!(send(&in_memory(), handler).await, [201]);
}
