//! The part of the shop that has the ticket shop's handler, with `commit` and `recover_from`, which came with 0.1.4.

use std::{future, panic::resume_unwind, time::Duration};

use http::HeaderMap;
use tower_idempotency::{Attempt, IdempotencyLayer, Store};

use super::{
    bookings::{POOL, Pool},
    text,
};

/// One attempt. Each result contains its note, and it hangs or panics at the place that its ending names.
struct Sale<'a> {
    attempt: Attempt,
    note: &'a str,
    ending: &'a str,
}

pub(super) fn configure<S: Store>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    let recover = async |attempt, ticket| Sale { attempt, note: "recovery", ending: "" }.fulfil(ticket).await;
    layer.resumable().recover_from("ticket", recover).recover_after(Duration::from_millis(100))
}

pub(super) async fn buy(attempt: Attempt, headers: &HeaderMap) -> String {
    let (note, ending) = (text(headers, "x-note"), text(headers, "x-ending"));
    let ticket = attempt.decide("ticket", async || Ok::<_, ()>(note.to_owned())).await.unwrap();
    Sale { attempt, note, ending }.fulfil(ticket).await
}

impl Sale<'_> {
    async fn fulfil(self, ticket: String) -> String {
        let (charge, key) = self.pay("charge").await;
        self.reach("after-charge", &key).await;
        let seat = self.book(&key).await;
        self.reach("after-book", &key).await;
        let rest = match seat {
            Ok(seat) => format!("seat {seat}, mail {}, sms {}", self.notify("mail").await, self.notify("sms").await),
            Err(refusal) => {
                let (refund, key) = self.pay("refund").await;
                return format!("ticket {ticket}, charge {charge}, refusal {refusal}, refund {refund}, key {key}");
            }
        };
        self.reach("mail-failed", &key).await;
        self.reach("mail-unsent", &key).await;
        format!("ticket {ticket}, charge {charge}, {rest}, key {key}")
    }

    /// Returns the note, and the key for the gateway.
    async fn pay(&self, name: &str) -> (String, String) {
        let call = async |key: String| {
            self.reach(&format!("in-{name}"), &key).await;
            Ok::<_, ()>((self.note.to_owned(), key))
        };
        self.attempt.step(name, call).await.unwrap()
    }

    /// Only the attempt that is to hang in its refund finds no seat.
    async fn book(&self, key: &str) -> Result<String, String> {
        let seat = if self.ending == "in-refund" { Err(self.note.to_owned()) } else { Ok(self.note.to_owned()) };
        let entry = self.attempt.key().as_str().to_owned();
        macro_rules! commit {
            ($pool:expr, $insert:literal) => {
                self.attempt.commit("book", $pool, async |tx| {
                    sqlx::query($insert).bind(entry).execute(tx).await?;
                    self.reach("in-book", key).await;
                    Ok::<_, sqlx::Error>(seat)
                })
            };
        }
        match POOL.get() {
            #[cfg(feature = "mysql")]
            Some(Pool::MySql(pool)) => commit!(pool, "insert into bookings values (?)").await.unwrap(),
            #[cfg(feature = "postgres")]
            Some(Pool::Postgres(pool)) => commit!(pool, "insert into bookings values ($1)").await.unwrap(),
            Some(Pool::Sqlite(pool)) => commit!(pool, "insert into bookings values (?)").await.unwrap(),
            None => self.attempt.step("book", async |_| Ok::<_, ()>(seat)).await.unwrap(),
        }
    }

    async fn notify(&self, name: &str) -> String {
        let send = async |_| {
            if self.ending.starts_with(&format!("{name}-unsent")) {
                self.attempt.retract_step(name);
            }
            if self.ending.starts_with(name) { Err(()) } else { Ok(self.note.to_owned()) }
        };
        self.attempt.item(name, send).await.unwrap_or_default()
    }

    async fn reach(&self, place: &str, key: &str) {
        if self.ending.strip_suffix("-panic") == Some(place) {
            resume_unwind(Box::new(key.to_owned()));
        }
        if self.ending == place {
            println!("running: {key}");
            future::pending::<()>().await;
        }
    }
}
