//! An operator settles a payment for which the gateway replays a stored 500.

use serde_json::{Value, json};

use super::{CheckoutShop, count};
use crate::cli::program::Program;

#[tokio::test(flavor = "multi_thread")]
async fn a_person_ends_a_stored_500_with_the_results_that_the_guide_gives() {
    let shop = CheckoutShop::without_events().await;
    for (order, method) in [(0, "pm_error"), (1, "pm_error_unpaid"), (0, "pm_error"), (1, "pm_error_unpaid")] {
        assert_eq!(shop.click(order, 0, method).await, 500);
    }
    shop.add_newer_intents(25).await;
    for record in shop.half_done() {
        let pages = shop.pages_since(&record).await;
        assert_eq!(Vec::from_iter(pages.iter().map(Vec::len)), [10, 10, 6]);
        shop.settle(&record, intent_of(&record, &pages.concat()));
    }
    shop.pool.run("delete from gateway.intents where metadata = '{}'").await;
    assert_eq!([shop.click(0, 0, "pm_error").await, shop.click(1, 0, "pm_error_unpaid").await], [201, 402]);
    assert_eq!((shop.click(1, 1, "pm_card").await, shop.assert_balanced().await), (201, 2));
}

/// A control, which shows why the guide reads every page.
#[tokio::test(flavor = "multi_thread")]
async fn settling_by_the_first_page_lets_the_customer_pay_twice() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!(shop.click(0, 0, "pm_error").await, 500);
    shop.add_newer_intents(10).await;
    let record = shop.half_done().remove(0);
    shop.settle(&record, intent_of(&record, &shop.pages_since(&record).await[0]));
    assert_eq!([shop.click(0, 0, "pm_error").await, shop.click(0, 1, "pm_card").await], [402, 201]);
    let paid = "select count(*) from gateway.intents where status = 'succeeded' and metadata ->> 'order' = '0'";
    assert_eq!(shop.pool.number(paid).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_the_list_holds_from_1_to_100_intents() {
    let shop = CheckoutShop::without_events().await;
    shop.add_newer_intents(100).await;
    for (limit, has_more) in [(1, true), (99, true), (100, false)] {
        let page = shop.page(&format!("?limit={limit}")).await;
        assert_eq!((page["data"].as_array().unwrap().len(), &page["has_more"]), (limit, &json!(has_more)));
    }
    for query in ["?limit=0", "?limit=101", "?limit=all", "?starting_after=pi_unknown"] {
        assert_eq!(shop.page(query).await["error"]["type"], "invalid_request_error", "{query}");
    }
}

/// A control, which shows why the guide uses the list.
#[tokio::test(flavor = "multi_thread")]
async fn settling_by_an_empty_search_result_lets_the_customer_pay_twice() {
    let shop = CheckoutShop::without_events().await;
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

fn intent_of<'a>(record: &Value, listed: &'a [Value]) -> Option<&'a Value> {
    listed.iter().find(|it| it["metadata"]["key"] == record["unfinished"][0]["key"])
}

impl CheckoutShop {
    /// Adds the payments of other shops with the same account, which are newer than all others.
    async fn add_newer_intents(&self, count: usize) {
        let insert = format!(
            "insert into gateway.intents select 'pi_other_' || n, 'succeeded', 100, '{{}}', extract(epoch from now()) + 1
            from generate_series(1, {count}) n"
        );
        self.pool.run(&insert).await;
    }

    /// Lists the intents since shortly before a record's step began, as the guide says.
    async fn pages_since(&self, record: &Value) -> Vec<Vec<Value>> {
        let began = record["unfinished"][0]["began"].as_str().unwrap();
        let since = format!("select extract(epoch from timestamptz '{began}' - interval '5 min')::bigint");
        let first = format!("?created[gte]={}", self.pool.number(&since).await);
        let mut query = first.clone();
        let mut pages = Vec::new();
        loop {
            let page = self.page(&query).await;
            let intents = page["data"].as_array().unwrap();
            pages.push(intents.clone());
            if page["has_more"] == false {
                return pages;
            }
            query = format!("{first}&starting_after={}", intents.last().unwrap()["id"].as_str().unwrap());
        }
    }

    async fn intents(&self, query: &str) -> Vec<Value> {
        self.page(query).await["data"].as_array().unwrap().clone()
    }

    async fn page(&self, query: &str) -> Value {
        let reply = self.http.get(format!("{}/v1/payment_intents{query}", self.gateway_url)).send().await.unwrap();
        reply.text().await.unwrap().parse().unwrap()
    }

    fn settle(&self, record: &Value, intent: Option<&Value>) {
        let result = match intent {
            Some(intent) => json!({ "id": intent["id"], "status": intent["status"] }),
            None => json!({ "id": null, "status": "failed" }),
        };
        let settle = ["settle-step", record["key"].as_str().unwrap(), "charge", "--result", &result.to_string()];
        let attempt = record["attempt_id"].as_str().unwrap();
        Program::on(self.database.url()).with(&["--scope", "1", "--attempt", attempt, "--yes"]).says(&settle);
    }
}
