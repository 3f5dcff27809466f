use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

example!();

static FAILS_NEXT_CHARGE: AtomicBool = AtomicBool::new(false);
static CHARGES: std::sync::Mutex<Vec<String>> = std::sync::Mutex::new(Vec::new());

async fn charge_card(key: String, _cents: i64) -> Result<String> {
    anyhow::ensure!(!FAILS_NEXT_CHARGE.swap(false, Ordering::SeqCst), "the gateway has timed out");
    CHARGES.lock().unwrap().push(key.clone());
    tokio::task::yield_now().await;
    Ok(key)
}

/// Returns the order's random ID.
async fn place_order(pool: &SqlitePool) -> sqlx::Result<String> {
    sqlx::query_scalar("insert into orders values (hex(randomblob(16)), 1999) returning id").fetch_one(pool).await
}

#[tokio::main]
async fn main() -> Result<()> {
    use tower_idempotency::testing::crash::{self, AsyncTrial};
    let folder = std::env::temp_dir().join(format!("recipes-orders-{}", std::process::id()));
    std::fs::create_dir(&folder)?;
    let options = SqliteStore::options(folder.join("shop.db"));
    let pool = SqlitePool::connect_with(options.clone()).await?;
    let tables = "create table orders (id text primary key, cents); create table payments (id, charge)";
    sqlx::raw_sql(tables).execute(&pool).await?;

    let unknown = handle(&start(&pool).await?, &pool, "unknown").await.unwrap_err();
    assert!(matches!(unknown.downcast_ref(), Some(sqlx::Error::RowNotFound)), "{unknown:?}");

    let report = crash::test_async(async |process| {
        let (pool, options) = (pool.clone(), options.clone());
        let order = place_order(&pool).await.unwrap();
        let delivered = order.clone();
        CHARGES.lock().unwrap().clear();
        let send = move || {
            let pool = SqlitePool::connect_lazy_with(options.clone());
            let once = Once::new(process.watch(SqliteStore::new(pool.clone()))).resumable();
            let order = delivered.clone();
            async move { handle(&once, &pool, &order).await.is_ok() }
        };
        AsyncTrial::new(send, async move || {
            let payments = sqlx::query_scalar("select charge from payments where id = $1").bind(&order);
            let payments: Vec<String> = payments.fetch_all(&pool).await.unwrap();
            let mut charges = CHARGES.lock().unwrap().clone();
            charges.dedup();
            assert_eq!((payments.len(), payments), (1, charges));
        })
    })
    .await;
    assert!(report.is_safe(), "{report}");

    // The message is not redelivered, so only the recovery can book this order.
    let once = start(&pool).await?.recover_after(Duration::from_millis(100));
    let order = place_order(&pool).await?;
    FAILS_NEXT_CHARGE.store(true, Ordering::SeqCst);
    handle(&once, &pool, &order).await.unwrap_err();
    let booked = async {
        let payment = || sqlx::query("select 1 from payments where id = $1").bind(&order);
        while payment().fetch_optional(&pool).await.unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), booked).await.expect("the recovery books the order");
    assert_eq!(once.drain(Duration::from_secs(60)).await, 0);
    drop(once);

    pool.close().await;
    Ok(std::fs::remove_dir_all(folder)?)
}
