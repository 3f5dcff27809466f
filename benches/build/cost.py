"""Measures what the crate adds to an application's build: `scripts/bench build`.

The script generates small applications, and compiles each one without its dependencies,
as a non-incremental debug build. The lines of LLVM IR do not depend on the machine's
load, but the CPU time does.
"""

import os
import resource
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROJECT = ROOT / "target" / "build-cost"
MORE_HANDLERS = 20
MORE_SERVICES = 10

MANIFEST = """
package = { name = "cost", version = "0.0.0", edition = "2024" }
workspace = {}
profile.dev = { debug = false, incremental = false }

[dependencies]
axum = { version = "0.8", default-features = false, features = ["json"] }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
tower = { version = "0.5", features = ["util"] }
tower-idempotency = { path = "../..", features = ["postgres"] }

[dependencies.sqlx]
version = "0.9"
default-features = false
features = ["postgres", "runtime-tokio"]
"""

COMMON = """#![allow(unused)]
use axum::{Json, Router, body::Body, extract::State, http::*, routing::post};
use sqlx::{PgConnection, PgPool};
use std::result::Result;
use tower::{Layer, ServiceExt};
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore};

type Reply = Result<Json<i64>, StatusCode>;

fn failed<E>(_: E) -> StatusCode {
    StatusCode::INTERNAL_SERVER_ERROR
}
async fn price(pool: &PgPool, id: i64) -> sqlx::Result<i64> {
    sqlx::query_scalar("select $1").bind(id).fetch_one(pool).await
}
async fn charge(key: String, cents: i64) -> std::io::Result<String> {
    Ok(format!("{key} {cents}"))
}
async fn book(tx: &mut PgConnection, id: &str) -> sqlx::Result<i64> {
    sqlx::query_scalar("select $1").bind(id).fetch_one(tx).await
}
"""

# In these templates, `#` stands for a number that makes each copy a distinct type.
UNPROTECTED_HANDLER = """
async fn handler#(State(pool): State<PgPool>, Json(id): Json<i64>) -> Reply {
    let cents = price(&pool, id + #).await.map_err(failed)?;
    let id = charge(id.to_string(), cents).await.map_err(failed)?;
    let mut tx = pool.begin().await.map_err(failed)?;
    let booked = book(&mut tx, &id).await.map_err(failed)?;
    tx.commit().await.map_err(failed)?;
    Ok(Json(booked))
}
"""

RESUMABLE_HANDLER = """
async fn handler#(run: Attempt, State(pool): State<PgPool>, Json(id): Json<i64>) -> Reply {
    let cents = run.decide("price", || price(&pool, id + #)).await.map_err(failed)?;
    let id = run.step("charge", |key| charge(key, cents)).await.map_err(failed)?;
    let booked = run.commit("book", &pool, async |tx| book(tx, &id).await);
    Ok(Json(booked.await.map_err(failed)?))
}
"""

ROUTE = '.route("/#", post(handler#))'

SERVICE = """
let reply = async |_| Ok::<_, Error>(Response::new(Body::from("#")));
layer.layer(tower::service_fn(reply)).oneshot(Request::new(Body::empty())).await;
"""

NO_LAYER = "tower::layer::util::Identity::new()"

LAYER = """IdempotencyLayer::new(PostgresStore::new(pool.clone()))
    .resumable()
    .scope(|_| Some("shop".into()))"""


@dataclass
class Cost:
    lines: int
    seconds: float


def copies(template: str, count: int) -> str:
    return "".join(template.replace("#", str(number)) for number in range(count))


def cargo(*arguments: str) -> float:
    """Runs cargo in the generated project, and returns the CPU seconds that it took."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
    environment = {**os.environ, "CARGO_TARGET_DIR": str(PROJECT / "target")}
    subprocess.run(["cargo", "-q", *arguments], cwd=PROJECT, env=environment, check=True)
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime - before


def measure(layer: str, handler: str, handlers: int, services: int = 0) -> Cost:
    (PROJECT / "src" / "main.rs").write_text(f"""{COMMON}{copies(handler, handlers)}
        #[tokio::main]
        async fn main() {{
            let pool = PgPool::connect_lazy("").unwrap();
            let layer = {layer};
            {copies(SERVICE, services)}
            let app = Router::new(){copies(ROUTE, handlers)}.route_layer(layer);
            app.with_state(pool).oneshot(Request::new(Body::empty())).await;
        }}""")
    output = PROJECT / "cost.ll"
    cargo("rustc", "--", f"--emit=llvm-ir={output}", "-Ccodegen-units=1")
    # The instructions of a function are the indented lines.
    return Cost(output.read_text().count("\n  "), cargo("build"))


def report(name: str, larger: Cost, smaller: Cost, count: int = 1) -> None:
    lines = (larger.lines - smaller.lines) // count
    seconds = (larger.seconds - smaller.seconds) / count
    print(f"{name:36} {lines:7,} lines of LLVM IR {seconds:6.2f} CPU seconds")


def main() -> None:
    (PROJECT / "src").mkdir(parents=True, exist_ok=True)
    (PROJECT / "Cargo.toml").write_text(MANIFEST)
    shutil.copy(ROOT / "Cargo.lock", PROJECT)

    unprotected = measure(NO_LAYER, UNPROTECTED_HANDLER, 1)
    report("an application without the crate", unprotected, Cost(0, 0))
    more = measure(NO_LAYER, UNPROTECTED_HANDLER, 1 + MORE_HANDLERS)
    report("each further handler without it", more, unprotected, MORE_HANDLERS)

    protected = measure(LAYER, RESUMABLE_HANDLER, 1)
    report("the first use of the crate", protected, unprotected)
    more = measure(LAYER, RESUMABLE_HANDLER, 1 + MORE_HANDLERS)
    report("each further resumable handler", more, protected, MORE_HANDLERS)
    more = measure(LAYER, RESUMABLE_HANDLER, 1, MORE_SERVICES)
    report("each further service type", more, protected, MORE_SERVICES)


if __name__ == "__main__":
    main()
