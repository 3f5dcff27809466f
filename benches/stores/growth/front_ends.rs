//! Sends a case through axum, actix-web or `Once`.

use std::time::Duration;

use actix_web::{App, HttpResponse, test, web};
use axum::{
    Router,
    body::{Body, to_bytes},
    http::{Request, StatusCode},
    routing::post,
};
use futures_util::future::join_all;
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, Once};

use super::cases::{Case, Feature, Shop};
use crate::Outcome;

const WAIT: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrontEnd {
    Axum,
    Actix,
    Once,
}

impl FrontEnd {
    pub const ALL: [Self; 3] = [Self::Axum, Self::Actix, Self::Once];

    pub fn supports(self, case: &Case) -> bool {
        self != Self::Once || !case.feature.needs_http()
    }

    pub async fn run(self, shop: &Shop, case: &Case, size: usize) -> Outcome<()> {
        let feature = case.feature;
        if self == Self::Once {
            let once = Once::new(shop.store.clone()).wait(WAIT).without_purge();
            return run_jobs(&if feature.has_steps() { once.resumable() } else { once }, shop, case, size).await;
        }
        let layer = IdempotencyLayer::new(shop.store.clone()).wait(WAIT).without_purge();
        let layer = if feature.has_steps() { layer.resumable().scope(|_| Some("shop".into())) } else { layer };
        let (content, shop) = (feature.content(size), shop.clone());
        let (name, value) = &content.header;
        let handle = move |attempt: Attempt| shop.clone().handle(attempt, feature, size);
        if self == Self::Axum {
            let handler = async move |attempt| handle(attempt).await.map_err(|_| StatusCode::BAD_GATEWAY);
            let app = Router::new().route("/", post(handler)).layer(layer);
            return send_all(case, size, async |key| {
                let request = Request::post("/").header("idempotency-key", key).header(*name, value);
                let response = app.clone().oneshot(request.body(Body::from(content.body.clone()))?).await?;
                let is_success = response.status().is_success();
                to_bytes(response.into_body(), usize::MAX).await?;
                Ok(is_success)
            })
            .await;
        }
        let handler = move |attempt| {
            let handled = handle(attempt);
            async { handled.await.map_or(HttpResponse::BadGateway().finish(), |text| HttpResponse::Ok().body(text)) }
        };
        let app = test::init_service(App::new().route("/", web::post().to(handler)).wrap(layer)).await;
        send_all(case, size, async |key| {
            let request = test::TestRequest::post().insert_header(("idempotency-key", key));
            let request = request.insert_header((*name, value.as_str())).set_payload(content.body.clone());
            let response = test::call_service(&app, request.to_request()).await;
            let is_success = response.status().is_success();
            test::read_body(response).await;
            Ok(is_success)
        })
        .await
    }
}

pub async fn run_jobs(once: &Once, shop: &Shop, case: &Case, size: usize) -> Outcome<()> {
    let feature = case.feature;
    send_all(case, size, async |key| {
        let shop = shop.clone();
        Ok(once.key("shop", key).run(move |attempt| shop.handle(attempt, feature, size)).await.is_ok())
    })
    .await
}

/// Fails unless each call ends as its case expects, so that a rejection is never measured by mistake.
async fn send_all(case: &Case, size: usize, is_success: impl AsyncFn(String) -> Outcome<bool>) -> Outcome<()> {
    for batch in case.feature.keys(size) {
        for result in join_all(batch.into_iter().map(|key| is_success(key))).await {
            if result? == (case.feature == Feature::FailingItems) {
                return Err(format!("{} did not end as expected", case.name(size)).into());
            }
        }
    }
    Ok(())
}
