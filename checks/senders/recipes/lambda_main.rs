#![allow(dead_code, reason = "`main` needs a database server, so the tests call `serve` themselves")]

use std::time::Duration;

use tower_idempotency::{IdempotencyLayer, Store};

use super::lambda::{finish, lambda_layer};

fn routes() -> Router {
    Router::new()
}

fn caller(_: &axum::http::request::Parts) -> Option<tower_idempotency::Scope> {
    None
}

use axum::{Router, body::to_bytes, response::Response};
use lambda_http::{Body, Error, lambda_runtime::layers::TracingLayer};
use tower::{ServiceBuilder, util::MapFutureLayer};
use tower_idempotency::PostgresStore;

#[tokio::main]
async fn main() -> Result<(), Error> {
    lambda_http::tracing::init_default_subscriber();
    let timeout = Duration::from_secs(30); // Your function's timeout.
    let store = PostgresStore::connect(&std::env::var("DATABASE_URL")?).await?;
    store.migrate().await?;
    let layer = lambda_layer(store, timeout, |layer| layer.recommended().scope(caller));
    // Add your outer layers, such as authentication and a timeout, to this router.
    let app = routes().route_layer(layer.clone());
    serve(app, layer, timeout).await
}

pub async fn serve<S: Store>(
    app: Router,
    layer: IdempotencyLayer<S>,
    timeout: Duration,
) -> Result<(), Error> {
    let app = ServiceBuilder::new().and_then(buffer).map_err(Error::from).service(app);
    lambda_http::runtime_concurrent(app)
        .layer(MapFutureLayer::new(move |call| finish(layer.clone(), timeout, call)))
        .layer(TracingLayer::new())
        .run_concurrent()
        .await
}

/// `runtime_concurrent` needs a body that is `Sync`, and axum's is not.
async fn buffer(response: Response) -> Result<Response<Body>, Error> {
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, to_bytes(body, usize::MAX).await?.to_vec().into()))
}
