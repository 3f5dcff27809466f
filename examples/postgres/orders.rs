//! The shop's tables: reads an order, and saves updates to the status of its payments.

use serde::Serialize;
use sqlx::{PgConnection, PgPool, query, query_as, query_scalar};

use crate::gateway::{Intent, Status};

#[derive(Serialize)]
pub(crate) struct Order {
    pub(crate) cents: i64,
    /// `open`, `requires_action`, `processing` or `paid`.
    pub(crate) status: String,
    /// How many payments of this order have definitely failed.
    pub(crate) round: i64,
    /// The ID of the intent whose challenge is waiting for the customer.
    #[serde(skip)]
    pub(crate) challenge: Option<String>,
}

pub(crate) async fn find_order(
    pool: &PgPool,
    user: i64,
    id: &str,
) -> sqlx::Result<Option<Order>> {
    let sql = "
        select cents,
            case when bool_or(status = 'succeeded') then 'paid'
                else coalesce(min(status) filter (where status <> 'failed'), 'open')
            end,
            count(*) filter (where status = 'failed'),
            min(intent) filter (where status = 'requires_action')
        from orders left join payments on order_id = id
        where id = $1 and user_id = $2 group by id";
    let found = query_as(sql).bind(id).bind(user).fetch_optional(pool).await?;
    Ok(found.map(|(cents, status, round, intent): (_, String, _, Option<_>)| {
        let challenge = intent.filter(|_| status == "requires_action");
        Order { cents, status, round, challenge }
    }))
}

/// Saves a payment's status, ships the order on success, and returns the status of the
/// round. The handlers and the webhook call this in any order, any number of times.
pub(crate) async fn book(
    tx: &mut PgConnection,
    order: &str,
    round: i64,
    news: &Intent,
) -> sqlx::Result<String> {
    // Without this lock, two concurrent successes would not see each other.
    let lock = query("select from orders where id = $1 for update");
    lock.bind(order).execute(&mut *tx).await?;
    let find = "
        select status, intent is not distinct from $3,
            exists (select from challenges where intent = payments.intent)
        from payments where order_id = $1 and round = $2";
    let find = query_as(find).bind(order).bind(round).bind(&news.id);
    let old: Option<(String, bool, bool)> = find.fetch_optional(&mut *tx).await?;
    if news.status == Status::Succeeded {
        report_second_payment(tx, order, round, news).await?;
        let ship = query("insert into shipments values ($1) on conflict do nothing");
        ship.bind(order).execute(&mut *tx).await?;
    }
    if let Some((status, is_same_intent, is_challenged)) = old {
        // A status only moves forward, so a stale update changes nothing.
        let is_newer = match (&*status, news.status) {
            ("succeeded", _) => false,
            (_, Status::Succeeded) => true,
            ("failed", _) | (_, Status::RequiresAction) => false,
            // The browser has the client secret, so only a cancellation is definite.
            (_, Status::Failed) => is_same_intent && !is_challenged,
            (_, Status::Processing | Status::Canceled) => is_same_intent,
        };
        if !is_newer {
            return Ok(status);
        }
    }
    let status = match news.status {
        Status::RequiresAction => "requires_action",
        Status::Processing => "processing",
        Status::Failed | Status::Canceled => "failed",
        Status::Succeeded => "succeeded",
    };
    if news.status == Status::RequiresAction {
        let note = query("insert into challenges values ($1)");
        note.bind(&news.id).execute(&mut *tx).await?;
    }
    let upsert = "
        insert into payments values ($1, $2, $3, $4)
        on conflict (order_id, round) do update set intent = $3, status = $4";
    query(upsert)
        .bind(order)
        .bind(round)
        .bind(&news.id)
        .bind(status)
        .execute(tx)
        .await?;
    Ok(status.to_owned())
}

/// Logs an error if the order is already paid. A payment that was saved as failed can
/// still succeed, for example after the gateway has responded with 500.
async fn report_second_payment(
    tx: &mut PgConnection,
    order: &str,
    round: i64,
    news: &Intent,
) -> sqlx::Result<()> {
    let others = "
        select coalesce(intent, 'without an ID') from payments
        where order_id = $1 and status = 'succeeded' and (round <> $2 or intent <> $3)";
    let others = query_scalar(others).bind(order).bind(round).bind(&news.id);
    let others: Vec<String> = others.fetch_all(tx).await?;
    if !others.is_empty() {
        let intent = news.id.as_deref();
        tracing::error!(order, intent, ?others, "paid twice: refund all but one");
    }
    Ok(())
}
