//! An operator settles a payment for which the gateway replays a stored 500.

use serde_json::{Value, json};

use super::{Shop, count};
use crate::cli::program::Program;

#[tokio::test(flavor = "multi_thread")]
async fn a_person_ends_a_stored_500_with_the_results_that_the_guide_gives() {
    let shop = Shop::without_events().await;
    for (order, method) in [(0, "pm_error"), (1, "pm_error_unpaid"), (0, "pm_error"), (1, "pm_error_unpaid")] {
        assert_eq!(shop.click(order, 0, method).await, 500);
    }
    for record in shop.half_done() {
        let step = &record["unfinished"][0];
        let began = step["began"].as_str().unwrap();
        let since = format!("select extract(epoch from timestamptz '{began}' - interval '5 min')::bigint");
        let listed = shop.intents(&format!("?created[gte]={}", shop.pool.number(&since).await)).await;
        shop.settle(&record, listed.iter().find(|it| it["metadata"]["key"] == step["key"]));
    }
    assert_eq!([shop.click(0, 0, "pm_error").await, shop.click(1, 0, "pm_error_unpaid").await], [201, 402]);
    assert_eq!((shop.click(1, 1, "pm_card").await, shop.assert_balanced().await), (201, 2));
}

/// The control, which shows why the guide uses the list.
#[tokio::test(flavor = "multi_thread")]
async fn settling_by_an_empty_search_result_lets_the_customer_pay_twice() {
    let shop = Shop::without_events().await;
    assert_eq!(shop.click(0, 0, "pm_error").await, 500);
    let record = shop.half_done().remove(0);
    let search = format!("/search?query=metadata['key']:'{}'", record["unfinished"][0]["key"].as_str().unwrap());
    shop.settle(&record, shop.intents(&search).await.first());
    assert_eq!([shop.click(0, 0, "pm_error").await, shop.click(0, 1, "pm_card").await], [402, 201]);

    shop.pool.run("update gateway.intents set created = created - 3601").await;
    let late = shop.intents(&search).await.remove(0);
    assert_eq!(shop.event("succeeded", &shop.intent(0, 0).await, json!({})).await, 200);
    assert_eq!(count(&shop.log(), &["paid twice", late["id"].as_str().unwrap()]), 1);
}

impl Shop {
    async fn intents(&self, query: &str) -> Vec<Value> {
        let reply = self.http.get(format!("{}/v1/payment_intents{query}", self.gateway_url)).send().await.unwrap();
        let lines = reply.error_for_status().unwrap().text().await.unwrap();
        lines.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn settle(&self, record: &Value, intent: Option<&Value>) {
        let result = match intent {
            Some(intent) => json!({ "id": intent["id"], "status": intent["status"] }),
            None => json!({ "id": null, "status": "failed" }),
        };
        let settle = ["settle-step", record["key"].as_str().unwrap(), "charge", "--result", &result.to_string()];
        Program::on(self.database.url()).with(&["--scope", "1", "--yes"]).says(&settle);
    }
}
