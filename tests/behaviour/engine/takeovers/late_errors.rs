//! An error is final only if no other attempt can have started a step that it denies.

use crate::engine::harness::*;

const LEASE: Duration = Duration::from_secs(30);

/// One instance's access to the store.
type Connection = Arc<Faulty<Arc<MemoryStore>>>;

/// What happens while the first run is in its handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Meanwhile {
    Nothing,
    /// Its lease ends, and a retry charges and is interrupted.
    Takeover,
    /// The same, and then the first run reclaims its record.
    Reclaim,
}

fn respond(status: u16, outcome: Option<Outcome>) -> Handled {
    let response =
        outcome.into_iter().fold(Response::builder().status(status), |head, outcome| head.extension(outcome));
    Ok(response.body(Full::default()).unwrap())
}

fn marking(store: &Arc<MemoryStore>) -> (Connection, IdempotencyLayer<Arc<dyn Store>>) {
    let own = Arc::new(Faulty::new(Arc::clone(store)));
    let layer = IdempotencyLayer::new(Arc::clone(&own) as Arc<dyn Store>).lease(LEASE).without_search();
    let layer = layer.on_abandoned(OnAbandoned::Rerun);
    (own, layer.recover("orders", async |_| Err("no scan calls it".into())))
}

#[tokio::test(start_paused = true)]
async fn a_run_reads_the_steps_again_only_if_its_error_is_final_and_another_run_may_have_had_the_record() {
    for (meanwhile, status, outcome, sent, lookups) in [
        (Meanwhile::Nothing, 402, None, 402, 0),
        (Meanwhile::Takeover, 402, Some(Outcome::NothingDone), 503, 1),
        (Meanwhile::Takeover, 429, None, 429, 0),
        (Meanwhile::Reclaim, 402, None, 503, 1),
        (Meanwhile::Reclaim, 500, None, 500, 1),
    ] {
        let store = Arc::new(MemoryStore::new());
        let (own, here) = marking(&store);
        let slow = tokio::spawn(call(&here, "k", move |_| sleep(3 * LEASE).map(move |()| respond(status, outcome))));
        if meanwhile != Meanwhile::Nothing {
            own.fail_all(Operation::Renew, Fault::BeforeEffect);
            sleep(2 * LEASE).await;
            let retry = call(&marking(&store).1, "k", async |request| {
                request.extensions().get::<Attempt>().unwrap().step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
                Err("interrupted")
            });
            assert_eq!(retry.await, Err("interrupted"));
        }
        if meanwhile == Meanwhile::Reclaim {
            own.heal();
            sleep(LEASE / 2).await;
            assert_eq!(charge(&marking(&store).1, "k", &Charges::free()).await.problem(), "in-flight");
        }

        let answer = slow.await.unwrap().unwrap();
        assert_eq!((answer.status.as_u16(), own.calls(Operation::Lookup)), (sent, lookups), "{meanwhile:?}, {status}");
        let state = store.lookup(&record("k")).await.unwrap().unwrap().state;
        assert_eq!(matches!(state, State::Completed(_)), meanwhile == Meanwhile::Nothing, "{meanwhile:?}, {status}");
    }
}

#[tokio::test]
async fn in_plain_mode_the_unstored_error_of_a_rerun_reaches_its_client() {
    let (_, layer) = faulty();
    interrupt(&layer, "k").await;
    assert_eq!(call(&layer, "k", async |_| respond(409, Some(Outcome::NothingDone))).await.unwrap().status, 409);
}
