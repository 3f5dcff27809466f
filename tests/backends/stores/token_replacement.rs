//! The default `replace_token` ends the lease and then takes the record over, and other calls can come in between.

use std::sync::atomic::Ordering;

use support::{
    calls::{LONG, claim, claimed, id},
    prelude::*,
};

/// What happens to the record between the two writes.
#[derive(Debug, Clone, Copy)]
enum Between {
    Nothing,
    /// The store sends the takeover twice, so its reply is an existing record with the new token.
    Resend,
    Renewal,
    Takeover,
    Release,
}

#[tokio::test(start_paused = true)]
async fn a_token_is_replaced_unless_the_record_is_lost_or_its_lease_keeps_being_renewed() {
    use Between::{Nothing, Release, Renewal, Resend, Takeover};

    for (events, expected, owner) in [
        (&[Nothing][..], Some(Fenced::Applied), Some("new")),
        (&[Resend], Some(Fenced::Applied), Some("new")),
        (&[Renewal, Renewal, Nothing], Some(Fenced::Applied), Some("new")),
        (&[Renewal, Renewal, Renewal], None, Some("old")),
        (&[Takeover], Some(Fenced::Lost), Some("rival")),
        (&[Release], Some(Fenced::Lost), None),
    ] {
        let store = Watched::new();
        let id = id("k");
        let old = claimed(&store.inner, "k").await;
        let new = claim().replacing(old);
        let rival = claim().replacing(old);
        let gates = Vec::from_iter(events.iter().map(|_| store.hold_next(Operation::Claim, Gate::BeforeEffect)));
        let interfere = async {
            for (claims, (event, _gate)) in (1..).zip(events.iter().zip(gates)) {
                store.reach(Operation::Claim, claims).await;
                match event {
                    Nothing => {}
                    Resend => store.claims_twice.store(true, Ordering::SeqCst),
                    Renewal => _ = store.inner.renew(&id, old, LONG, None).await.unwrap(),
                    Takeover => _ = store.inner.claim(&id, &rival).await.unwrap(),
                    Release => _ = store.inner.release(&id, old).await.unwrap(),
                }
            }
        };

        let (replaced, ()) = tokio::join!(store.replace_token(&id, &new), interfere);

        assert_eq!(replaced.ok(), expected, "{events:?}");
        let names = [(old, "old"), (new.token, "new"), (rival.token, "rival")];
        let name = |token| names.iter().find(|(known, _)| *known == token).unwrap().1;
        assert_eq!(store.lookup(&id).await.unwrap().map(|record| name(record.token)), owner, "{events:?}");
    }
}
