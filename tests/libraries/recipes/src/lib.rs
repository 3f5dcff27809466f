//! Compiles and runs the recipes, and provides the helpers that they call.
#![doc = include_str!(concat!(env!("OUT_DIR"), "/recipes.md"))]

use std::{collections::HashMap, env, error::Error, fs, io, process, sync::Mutex, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::IntoResponse,
    routing::MethodRouter,
};
use redis::{AsyncTypedCommands, RedisResult, aio::MultiplexedConnection};
use sea_orm::sqlx::{self, SqlitePool};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tower::ServiceExt;
use tower_idempotency::{IdempotencyLayer, MemoryStore, Once, SqliteStore};

/// An entity of SeaORM.
pub mod charge {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, DeriveEntityModel)]
    #[sea_orm(table_name = "charges")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub amount: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

/// Checks that a handler's writes commit exactly once with a success, and are rolled back with an error.
pub async fn check_transaction(handler: MethodRouter) -> Result<(), Box<dyn Error>> {
    let file = env::temp_dir().join(format!("recipes-{}.db", process::id()));
    let pool = SqlitePool::connect_with(SqliteStore::options(&file)).await?;
    let store = SqliteStore::new(pool.clone());
    store.migrate().await?;
    sqlx::query("create table charges (id integer primary key, amount text not null)").execute(&pool).await?;

    let refuse = from_fn(async |request: Request, next: Next| {
        let refused = request.headers().contains_key("refused");
        let response = next.run(request).await;
        if refused { StatusCode::BAD_REQUEST.into_response() } else { response }
    });
    let layer = IdempotencyLayer::transactional(store);
    let app = Router::new().route("/", handler).route_layer(refuse).route_layer(layer);
    let charge = async |key: &str, header: &str| {
        let request = Request::post("/").header("idempotency-key", key).header(header, "").body(Body::from("100 EUR"));
        app.clone().oneshot(request.expect("a request")).await.expect("a response")
    };

    assert_eq!(charge("refused", "refused").await.status(), StatusCode::BAD_REQUEST);
    for replayed in [false, true] {
        let response = charge("charged", "accepted").await;
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(response.headers().contains_key("idempotent-replayed"), replayed);
    }
    let charges: i64 = sqlx::query_scalar("select count(*) from charges").fetch_one(&pool).await?;
    assert_eq!(charges, 1);

    pool.close().await;
    Ok(fs::remove_file(file)?)
}

static BOOKINGS: Mutex<Option<HashMap<String, u64>>> = Mutex::new(None);

/// Returns how often an item was booked.
pub fn bookings(item: &str) -> u64 {
    BOOKINGS.lock().unwrap().as_ref().and_then(|bookings| bookings.get(item).copied()).unwrap_or_default()
}

/// Books an item. Returns how often it was booked.
pub async fn book(item: String) -> io::Result<u64> {
    let mut bookings = BOOKINGS.lock().unwrap();
    let times = bookings.get_or_insert_default().entry(item).or_default();
    *times += 1;
    Ok(*times)
}

/// Waits until an item was booked.
pub async fn booked(item: &str) {
    let booked = async {
        while bookings(item) == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), booked).await.expect("it is booked");
}

/// Gives a consumer three messages: a redelivery whose first consumer crashed after the booking, a message without a
/// number, and a new one. A second consumer group then reads the same messages, and must not get the first group's
/// results.
pub async fn check_consumer<F>(
    consume: fn(MultiplexedConnection, Once, &'static str) -> F,
) -> Result<(), Box<dyn Error>>
where
    F: Future<Output = RedisResult<()>> + Send + 'static,
{
    let socket = env::temp_dir().join(format!("recipes-{}.sock", process::id()));
    let has = |program: &str| {
        env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
    };
    let mut server = Command::new(if has("redis-server") { "redis-server" } else { "valkey-server" })
        .args(["--port", "0", "--save", "", "--unixsocket"])
        .arg(&socket)
        .kill_on_drop(true)
        .spawn()?;
    let client = redis::Client::open(format!("redis+unix://{}", socket.display()))?;
    let patient = redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let connect = || client.get_multiplexed_async_connection_with_config(&patient);
    let mut redis = loop {
        match connect().await {
            Ok(redis) => break redis,
            Err(_) => assert!(server.try_wait()?.is_none(), "the server has ended"),
        }
        sleep(Duration::from_millis(5)).await;
    };

    let once = Once::new(MemoryStore::new());
    let (stream, group, dead) = ("orders", "booking", "dead consumer");
    let [first, second] = [("7001", "chair from a queue"), ("7002", "table from a queue")];
    let _: () = redis.xgroup_create_mkstream(stream, group, "$").await?;
    let id: String = redis.xadd(stream, "*", &[("number", first.0), ("item", first.1)]).await?.expect("an ID");
    let read = redis::streams::StreamReadOptions::default().group(group, dead);
    let _ = redis.xread_options(&[stream], &[">"], &read).await?;
    once.key("orders/booking", first.0).input(first.1).run(async move |_| book(first.1.to_owned()).await).await?;
    let mut long_ago = redis::cmd("XCLAIM");
    let _: redis::Value =
        long_ago.arg((stream, group, dead, 0, &id, "IDLE", 3_600_000)).query_async(&mut redis).await?;
    let _ = redis.xadd(stream, "*", &[("item", "chair without a number")]).await?;
    let _ = redis.xadd(stream, "*", &[("number", second.0), ("item", second.1)]).await?;

    let consumer = tokio::spawn(consume(connect().await?, once.clone(), group));
    booked(second.1).await;
    while redis.xpending(stream, group).await?.count() > 0 {
        assert!(!consumer.is_finished(), "the consumer has ended");
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((bookings(first.1), bookings(second.1)), (1, 1));
    assert_eq!(redis.xlen("failed orders").await?, 1);
    consumer.abort();

    let _: () = redis.xgroup_create(stream, "shipping", "0").await?;
    let consumer = tokio::spawn(consume(connect().await?, once, "shipping"));
    while redis.xlen("failed orders").await? < 2 || redis.xpending(stream, "shipping").await?.count() > 0 {
        assert!(!consumer.is_finished(), "the consumer has ended");
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((bookings(first.1), bookings(second.1)), (2, 2));
    consumer.abort();
    server.kill().await?;
    Ok(())
}
