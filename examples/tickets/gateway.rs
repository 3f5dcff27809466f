//! A fake payment gateway. Replace both public functions with calls to yours.
//!
//! Its ledger is the table `gateway_ledger`, so it survives a crash of the shop. It
//! declines a card token that contains `declined`, and loses its first reply for one
//! that contains `timeout`.
//!
//! This fake never rejects a request, so the shop lacks the cases `Invalid` and
//! `NotExecuted` of the table in `docs/payments.md`. With a real gateway, replace the
//! step `charge` with that page's `charge_card`, which handles them.

use std::io::ErrorKind;

use sqlx::{PgPool, query_as};

use crate::Order;

/// Returns the ID of the charge, `None` if the card is declined, and `Err` if the
/// outcome is unknown. Send `key` as the gateway's idempotency key.
pub(crate) async fn charge(
    ledger: &PgPool,
    key: String,
    order: &Order,
) -> sqlx::Result<Option<String>> {
    let card = order.card.as_deref().unwrap_or("saved card");
    let cents = if card.contains("declined") { 0 } else { order.cents };
    let (id, calls) = record(ledger, &key, &order.id, card, cents).await?;
    if calls == 1 && card.contains("timeout") {
        return Err(sqlx::Error::Io(ErrorKind::TimedOut.into()));
    }
    Ok((cents > 0).then(|| format!("ch_{id}")))
}

/// Returns the ID of the refund. The JSON of `()` is `null`, so with that type, an
/// operator who settles this step as "declined" would record the refund as made.
pub(crate) async fn refund(
    ledger: &PgPool,
    key: String,
    order: &Order,
    charge: &str,
) -> sqlx::Result<String> {
    let (id, _) = record(ledger, &key, &order.id, charge, -order.cents).await?;
    Ok(format!("re_{id}"))
}

/// Adds one entry for each key, and returns its ID and how often the key was sent. As
/// at a real gateway, a known key with different parameters is an error.
async fn record(
    ledger: &PgPool,
    key: &str,
    order: &str,
    source: &str,
    cents: i64,
) -> sqlx::Result<(i64, i32)> {
    let upsert = "
        insert into gateway_ledger as old (key, order_id, source, cents)
        values ($1, $2, $3, $4)
        on conflict (key) do update set calls = old.calls + 1
            where (old.source, old.cents) = ($3, $4)
        returning id, calls";
    println!("gateway: {key} moves {cents} cents");
    let upsert = query_as(upsert).bind(key).bind(order).bind(source).bind(cents);
    upsert.fetch_one(ledger).await
}
