//! Costs that must not outgrow their input: the buffer of an upload, and the CPU time of a loop inside a step.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{Empty, StreamBody};
use tokio::time::sleep;
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{IdempotencyLayer, MemoryStore};

use crate::{alone, held};

#[tokio::test(start_paused = true)]
async fn an_upload_that_stalls_just_below_the_limit_holds_no_more_than_the_limit() {
    const SLACK: usize = 64 << 10;
    alone();
    for (limit, piece) in [(2 << 20, 15_000), (3_000_000, 1 << 14), (1_000_000, 300_000)] {
        // The next test allocates its runtime before it waits for its turn, which can only raise a measurement.
        let mut buffered = usize::MAX;
        for _ in 0..10 {
            buffered = buffered.min(held_by_stalled_upload(limit, piece).await);
        }
        assert!((limit - piece..limit + SLACK).contains(&buffered), "{buffered} bytes under a limit of {limit}");
    }
}

async fn held_by_stalled_upload(limit: usize, piece: usize) -> usize {
    let handler = service_fn(async |_| Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())));
    let service = IdempotencyLayer::new(MemoryStore::new()).request_limit(limit).layer(handler);
    let frame = move |_| Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; piece])));
    let body = StreamBody::new(stream::iter(0..limit / piece).map(frame).chain(stream::pending()));
    let request = Request::post("/").header("idempotency-key", "k").body(body).unwrap();

    let before = held();
    let upload = tokio::spawn(service.oneshot(request));
    sleep(Duration::from_secs(1)).await;
    let buffered = held() - before;
    upload.abort();
    assert!(upload.await.is_err());
    buffered
}

#[cfg(target_os = "linux")]
mod loops {
    use futures_util::future::join_all;
    use tower_idempotency::{Attempt, Once};

    use super::*;

    /// Just below the default `max_steps`.
    const LINES: usize = 980;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Loop {
        FailingItems,
        ItemsAfterFailures,
        JoinedSteps,
    }

    /// Returns the CPU time of this thread, in hundredths of a second.
    fn cpu_time() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let times = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
        times.map(|time| time.parse::<u64>().unwrap()).sum()
    }

    async fn refund_all(attempt: &Attempt, kind: Loop, fails: bool) -> Result<(), ()> {
        let refund = async move |key: String| {
            sleep(Duration::from_millis(200)).await;
            if fails { Err(()) } else { Ok(key) }
        };
        let names = Vec::from_iter((0..LINES).map(|line| format!("refund {line}")));
        let mut results = Vec::new();
        if kind == Loop::JoinedSteps {
            results = join_all(names.iter().map(|name| attempt.step(name, refund))).await;
        } else {
            for name in &names {
                results.push(attempt.item(name, refund).await);
            }
        }
        results.iter().all(Result::is_ok).then_some(()).ok_or(())
    }

    /// Returns the CPU time of the last attempt.
    async fn cost(kind: Loop, is_inside: bool) -> u64 {
        let once = Once::new(MemoryStore::new()).resumable();
        let run = |fails| {
            once.key("shop", "order-1").run(move |attempt| async move {
                if is_inside {
                    attempt.step("refunds", |_| refund_all(&attempt, kind, fails)).await.map_err(drop)
                } else {
                    refund_all(&attempt, kind, fails).await
                }
            })
        };
        if kind == Loop::ItemsAfterFailures {
            run(true).await.unwrap_err();
        }
        let fails = kind == Loop::FailingItems;
        let before = cpu_time();
        assert_eq!(run(fails).await.is_err(), fails);
        cpu_time() - before
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_costs_about_as_much_inside_a_step_as_outside() {
        alone();
        for kind in [Loop::FailingItems, Loop::ItemsAfterFailures, Loop::JoinedSteps] {
            let outside = cost(kind, false).await;
            let inside = cost(kind, true).await;
            println!("{kind:?}: {outside} outside, {inside} inside");
            // The constant covers the resolution of the clock.
            assert!(inside < 5 * outside + 20, "{kind:?}: {outside} outside, {inside} inside");
        }
    }
}
