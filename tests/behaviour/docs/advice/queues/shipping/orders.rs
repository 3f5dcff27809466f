use std::time::Duration;

use anyhow::Error;
use sqlx::{PgPool, query};
use tower_idempotency::{Once, OnceFuture, Store};

#[derive(Clone)]
pub struct Shop {
    pub pool: PgPool,
}

#[derive(Clone, serde::Deserialize)]
pub struct Order {
    id: String,
    item: String,
}

pub fn start(store: impl Store, _shop: Shop) -> Once {
    Once::new(store)
        .resumable()
        .retention(Duration::from_secs(30 * 86_400)) // An expired key runs again.
        .run_timeout(Duration::from_secs(60))
}

pub fn handle(once: &Once, shop: Shop, order: Order) -> OnceFuture<(), Error> {
    let key = once.key("orders/shipping", &order.id).input(&order.item);
    key.run(async move |attempt| {
        let insert = query("insert into shipments values ($1, $2)");
        let shipped = attempt.commit("ship", &shop.pool, async |tx| {
            insert.bind(order.id).bind(order.item).execute(tx).await.map(drop)
        });
        Ok(shipped.await?)
    })
}

/// Return `true` for those of your errors that no retry can fix.
pub fn is_invalid(_error: &Error) -> bool {
    false
}
