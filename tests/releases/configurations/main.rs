//! Runs a table of configurations, and prints what clients and gateways see in each: `configurations POSTGRES_URL`.
//!
//! This program compiles against each release since 0.1.1. `tests/golden` has each release's output, so never change an
//! existing row.

#![allow(unexpected_cfgs, reason = "scripts/check-releases sets a feature for each later version")]

mod layers;
#[cfg(not(feature = "before-0.1.4"))]
mod postgres;
#[cfg(not(feature = "before-0.1.4"))]
mod resumable;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, body::Body};
use http::{Request, StatusCode};
use tokio::{runtime::Builder, time::sleep};
use tower::ServiceExt;

const HOUR: Duration = Duration::from_secs(3600);

/// The calls and responses of one row, in the order in which they happened.
#[derive(Clone, Default)]
struct Trace(Arc<Mutex<Vec<String>>>);

fn main() {
    Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(async {
        layers::run().await;
        #[cfg(not(feature = "before-0.1.4"))]
        resumable::run().await;
    });
    #[cfg(not(feature = "before-0.1.4"))]
    Builder::new_current_thread().enable_all().build().unwrap().block_on(postgres::run());
}

impl Trace {
    fn note(&self, event: impl ToString) {
        self.0.lock().unwrap().push(event.to_string());
    }

    /// Calls a gateway, and loses the first `lost` replies to calls with this name.
    fn call(&self, name: &str, key: &str, lost: usize) -> Result<(), StatusCode> {
        let earlier = self.0.lock().unwrap().iter().filter(|event| event.starts_with(name)).count();
        self.note(format!("{name} {key}"));
        if earlier < lost { Err(StatusCode::BAD_GATEWAY) } else { Ok(()) }
    }

    async fn send(&self, app: &Router, content_type: &str, body: impl Into<Body>) {
        let request = Request::post("/").header("idempotency-key", "k").header("content-type", content_type);
        let response = app.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let replay = if response.headers().contains_key("idempotent-replayed") { " replay" } else { "" };
        self.note(format!("{}{replay}", response.status().as_u16()));
    }

    /// Sends a request after each of these pauses.
    async fn send_after(&self, app: &Router, pauses: &[Duration]) {
        for pause in pauses {
            sleep(*pause).await;
            self.send(app, "application/json", "1999").await;
        }
    }

    fn print(&self, row: &str) {
        println!("{row}: {}", self.0.lock().unwrap().join(", "));
    }
}
