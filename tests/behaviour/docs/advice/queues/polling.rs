//! A worker that polls a table of jobs, as the page describes it.

use support::{calls::until, log::Log, postgres::Server};

use super::{shop::*, *};

async fn run_due_jobs(once: &Once, shop: &orders::Shop) -> anyhow::Result<()> {
    let due = "select id, payload from jobs where due <= now() order by due limit 100";
    for (id, payload) in query_as::<_, (i64, Vec<u8>)>(due).fetch_all(&shop.pool).await? {
        let order = serde_json::from_slice(&payload)?;
        let update = match tokio::spawn(orders::handle(once, shop.clone(), order)).await {
            Ok(Ok(_)) => "delete from jobs where id = $1",
            _ => "update jobs set due = now() + '10 s', error = 'failed' where id = $1",
        };
        query(update).bind(id).execute(&shop.pool).await?;
    }
    Ok(())
}

fn start_worker(once: Once, shop: &QueueShop) {
    let once = once.no_wait();
    let shop = shop.printed();
    tokio::spawn(async move {
        loop {
            if let Err(error) = run_due_jobs(&once, &shop).await {
                tracing::warn!(%error, "cannot poll the jobs");
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
}

/// Adds the jobs so that they are due in this order.
async fn add_jobs(shop: &QueueShop, orders: &[Order]) {
    let pool = shop.database.pool(1).await;
    query("create table jobs (id bigint, payload bytea, due timestamptz, error text)").execute(&pool).await.unwrap();
    let insert = "insert into jobs select id, payload, to_timestamp(id) \
                  from unnest($1::bytea[]) with ordinality as job (payload, id)";
    query(insert).bind(Vec::from_iter(orders.iter().map(Order::payload))).execute(&pool).await.unwrap();
}

/// Skips the delay of postponed jobs, until none is left.
async fn await_no_jobs(shop: &QueueShop) {
    let hurry = || query("update jobs set due = now()").execute(&shop.pool);
    until("no job is left", async || hurry().await.ok().filter(|done| done.rows_affected() == 0)).await;
}

#[tokio::test]
async fn the_key_of_a_killed_worker_delays_no_other_row_and_is_resumed_after_its_lease() {
    let shop = QueueShop::open().await;
    let hour = Duration::from_secs(3600);
    let orders = [Order::new(), Order::new(), Order::new()];
    add_jobs(&shop, &orders).await;
    shop.kill_during_charge(&orders[0], hour).await;

    start_worker(shop.once.clone().lease(hour), &shop);
    shop.await_true("select count(*) = 1 and count(error) = 1 from jobs").await;
    assert!(shop.bills(&orders[0]).await.is_empty());
    shop.execute("update idempotency_keys set lease_until = now()").await;
    await_no_jobs(&shop).await;

    for order in &orders {
        shop.assert_paid_once(order).await;
    }
}

#[tokio::test]
async fn a_full_batch_of_failing_rows_blocks_no_later_row() {
    let shop = QueueShop::open().await;
    let _guard = panic_after_garbled_reply();
    let mut orders = vec![shop.failing_order(Fault::GarbleReply)];
    // These IDs are not valid keys.
    orders.extend((0..99).map(|number| Order { id: format!("é{number}"), ..Order::new() }));
    orders.push(Order::new());
    add_jobs(&shop, &orders).await;

    start_worker(shop.once.clone(), &shop);
    shop.await_true("select count(*) = 100 and count(error) = 100 from jobs").await;

    shop.assert_paid_once(&orders[100]).await;
}

#[tokio::test]
async fn two_workers_pay_each_row_once_through_a_database_restart() {
    let server = Server::own();
    let shop = QueueShop::with_outages(&server).await;
    let orders = [Order::new(), shop.failing_order(Fault::PauseAfter), Order::new()];
    add_jobs(&shop, &orders).await;
    let (log, _guard) = Log::start();
    start_worker(start(shop.printed()).lease(SHORT_LEASE), &shop);
    start_worker(shop.once.clone(), &shop);
    shop.gateway.await_calls(&orders[1].card, 1).await;

    server.stop().await;
    shop.gateway.heal();
    await_repeated(&log, &["cannot poll the jobs"]).await;
    server.start().await;
    await_no_jobs(&shop).await;

    for order in &orders {
        shop.assert_paid_once(order).await;
    }
}
