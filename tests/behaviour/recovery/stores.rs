//! Recovery on each store, with several instances.

use futures_util::future::join_all;
use support::{
    calls::until,
    fresh::{Fresh, KINDS},
};

use super::app::*;

const SOON: Duration = Duration::from_millis(100);

#[tokio::test]
async fn three_instances_refund_each_charge_once() {
    let stores = KINDS.iter().copied().map(Fresh::of);
    join_all(stores.map(async |store| {
        let instances = [(); 3].map(|()| refunding(layer(store.clone()).recover_after(SOON), "payments"));
        let layer = &instances[0].0;
        for key in 0..20 {
            assert_eq!(pay(layer, &key.to_string()).await.0, 504);
        }
        for key in (0..20).map(|key| key.to_string()) {
            until("the charge is refunded", || async { is_completed(layer, &key).await.then_some(()) }).await;
            assert_eq!(pay(layer, &key).await.0, 410);
        }
        assert_eq!(instances.iter().map(|(_, refunds)| refunds.total()).sum::<usize>(), 20);
    }))
    .await;
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn the_writes_of_the_function_commit_with_its_response() {
    for home in support::sql::Home::each().await {
        let (pool, store) = (home.pool(2).await, home.store(2).await);
        pool.run("create table orders (attempt integer)").await;
        let own = pool.clone();
        let layer = IdempotencyLayer::transactional(store).scope(|_| Some("shop".into())).recommended();
        let layer = layer.store_timeout(PATIENCE).recover_after(SOON).recover("payments", move |attempt| {
            let pool = own.clone();
            async move {
                let mut extensions = http::Extensions::new();
                extensions.insert(attempt.clone());
                pool.write(&extensions, &format!("insert into orders values ({})", attempt.number())).await?;
                if attempt.number() == 2 { Err("rolled back".into()) } else { Ok(Response::new("booked".into())) }
            }
        });
        pay(&layer, "k").await;
        until("the order is booked", || async { is_completed(&layer, "k").await.then_some(()) }).await;
        assert_eq!(pool.column("select cast(attempt as char) from orders", 0).await, ["3"]);
    }
}
