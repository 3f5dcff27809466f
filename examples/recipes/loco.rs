//! The layer in loco 1, with PostgreSQL.
//!
//! Add the layer to a controller's routes. In `after_routes`, the layer would be outside loco's middleware, which turns
//! a panic into a 500, and the layer would store that 500. The handler below only returns its input, so plain mode is
//! enough. A real charge needs `resumable`.

use loco_rs::prelude::*;
use tower_idempotency::{IdempotencyLayer, PostgresStore};

fn store(ctx: &AppContext) -> PostgresStore {
    PostgresStore::new(ctx.db.get_postgres_connection_pool().clone())
}

/// The routes of the controller, for `AppRoutes::add_route` in `Hooks::routes`.
pub fn routes(ctx: &AppContext) -> Routes {
    let create_charge = async |amount: String| format::text(&amount);
    Routes::at("v1/charges")
        .post("/", create_charge)
        .layer(IdempotencyLayer::new(store(ctx)))
}

/// Creates the table. Call it in `Hooks::before_run`.
pub async fn migrate(ctx: &AppContext) -> Result<()> {
    store(ctx).migrate().await.map_err(Error::wrap)
}
