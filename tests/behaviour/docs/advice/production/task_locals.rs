//! Authentication that keeps the tenant in a task-local, at the place that each printed router has for it.

use axum::{
    extract::Request,
    middleware::{Next, from_fn},
};
use support::prelude::*;
use tower_idempotency::RunToEndLayer;

use super::{layer, send};

tokio::task_local!(static TENANT: &'static str);

/// Returns the line of code after the comment that says where to add authentication.
fn after_authentication(file: &str) -> String {
    let is_comment = |line: &&str| line.contains("// Add") && line.contains("authentication");
    support::read(file).lines().skip_while(|line| !is_comment(line)).nth(1).unwrap_or_default().to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_handler_keeps_its_tenant_after_a_disconnect_in_each_printed_router() {
    for file in ["docs/production.md", "docs/existing.md", "examples/postgres/main.rs"] {
        let handler = async || {
            sleep(Duration::from_secs(2)).await;
            TENANT.try_with(|tenant| *tenant).unwrap_or("nobody")
        };
        let mut app = Router::new()
            .route("/", post(handler))
            .route_layer(layer(MemoryStore::new()).scope(|_| Some("bakery".into())))
            .layer(from_fn(|request: Request, next: Next| TENANT.scope("bakery", next.run(request))));
        if after_authentication(file).contains("RunToEndLayer)") {
            app = app.layer(RunToEndLayer);
        }
        timeout(Duration::from_secs(1), send(&app, "POST /", "", "k", "{}")).await.unwrap_err();
        let retry = send(&app, "POST /", "", "k", "{}").await;
        assert_eq!((retry.is_replay(), retry.text()), (true, "bakery"), "{file}");
    }
}
