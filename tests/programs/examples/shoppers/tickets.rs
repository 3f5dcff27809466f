//! The generated shoppers at `examples/tickets`. Each shopper has a separate show, so a sell-out affects only them.

use reqwest::RequestBuilder;
use serde_json::{Value, json};
use support::sql::SqlPool;

use super::{Card, Kind, Ledger, Shop, go_shopping};
use crate::examples::tickets::Tickets;

#[tokio::test(flavor = "multi_thread")]
async fn generated_shoppers_pay_no_ticket_twice_and_can_pay_each_open_order() {
    go_shopping::<Tickets>().await;
}

/// The ID of a shopper's user and of their show. The schema has lower ones.
fn id(shopper: usize) -> usize {
    100 + shopper
}

impl Shop for Tickets {
    const SELLS_OUT: bool = true;
    const TABLES: &[&str] = &["payments", "orders", "gateway_ledger"];

    async fn open() -> Self {
        Self::new().await
    }

    fn pool(&self) -> &dyn SqlPool {
        &*self.pool
    }

    fn kill(&mut self) {
        self.process.kill();
    }

    fn start(&mut self) {
        self.restart();
    }

    async fn admit(&self, shopper: usize) {
        let id = id(shopper);
        let rows = format!("insert into tokens values ({id}, {id}, 'infinity'); insert into shows values ({id}, 5, 9)");
        self.pool.run(&rows).await;
    }

    fn page(&self, shopper: usize) -> RequestBuilder {
        self.order_request(&id(shopper).to_string(), id(shopper))
    }

    fn pay(&self, shopper: usize, page: &Value, card: &Card) -> RequestBuilder {
        let kind = if card.kind == Kind::Declined { "declined" } else { "good" };
        let card = format!("{kind}_{}{}", card.token, if card.loses_reply { "_timeout" } else { "" });
        let click = json!({ "id": page["id"], "round": page["round"], "show": page["show"], "card": card });
        self.click_request(&id(shopper).to_string(), &click.to_string())
    }

    async fn set_sold_out(&self, shopper: usize, is_sold_out: bool) {
        let seats = if is_sold_out { 0 } else { 9 };
        self.pool.run(&format!("update shows set seats = {seats} where id = {}", id(shopper))).await;
    }

    async fn expire_gateway_keys(&self) {
        self.pool.run("update gateway_ledger set key = null").await;
    }

    async fn ledger(&self, shopper: usize) -> Ledger {
        let own = format!("order_id in (select id from orders where user_id = {})", id(shopper));
        let counts = format!(
            "select json_build_array(
                count(*) filter (where cents > 0), count(*) filter (where cents < 0),
                (select count(*) from payments where {own})
            )::text from gateway_ledger where {own}"
        );
        let (charges, refunds, bookings) = serde_json::from_str(&self.pool.text(&counts).await).unwrap();
        Ledger { charges, refunds, bookings }
    }
}
