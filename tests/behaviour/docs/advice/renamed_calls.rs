//! What a deployment that renames a call does to partially completed orders, as `docs/handlers.md` describes.

use serde::{Deserialize, Serialize};
use tower_idempotency::{Attempt, MemoryStore, Once, StepError};

use super::gateway::Gateway;

type Paid = Result<(), StepError<&'static str>>;

/// One order, and gateways that each deduplicate only their own keys.
#[derive(Clone)]
struct TwoGatewayShop {
    once: Once,
    north: Gateway,
    south: Gateway,
}

impl TwoGatewayShop {
    fn new() -> Self {
        Self { once: Once::new(MemoryStore::new()).resumable(), north: Gateway::default(), south: Gateway::default() }
    }

    /// Makes an attempt with this version of the handler, and returns whether it has finished the order.
    async fn run<F>(&self, version: impl FnOnce(Self, Attempt) -> F + Send + 'static) -> bool
    where
        F: Future<Output = Paid> + Send + 'static,
    {
        let shop = self.clone();
        self.once.key("orders", "k").run(move |attempt| version(shop, attempt)).await.is_ok()
    }

    /// The reply to the first attempt is lost.
    async fn charge(&self, attempt: &Attempt, gateway: &str, key: String) -> Result<(), &'static str> {
        match gateway {
            "north" => self.north.charge(key),
            "south" => self.south.charge(key),
            other => panic!("there is no gateway {other}"),
        };
        if attempt.is_rerun() { Ok(()) } else { Err("timeout") }
    }

    /// Prefers the gateway "north" in the first attempt, and "south" in later ones.
    async fn pay(self, attempt: Attempt, decision: &str, step: &str) -> Paid {
        let healthy = if attempt.is_rerun() { "south" } else { "north" };
        let gateway = attempt.decide(decision, async || Ok(healthy.to_owned())).await?;
        attempt.step(step, |key| self.charge(&attempt, &gateway, key)).await
    }

    /// The version that charges in an item, and whose decision has no field yet.
    async fn pay_line(self, attempt: Attempt, item: &str) -> Paid {
        attempt.decide("order", async || Ok(serde_json::json!({}))).await?;
        attempt.item(item, |key| self.charge(&attempt, "north", key)).await?;
        Ok(())
    }

    /// The next version, which renames the item only for new orders.
    async fn pay_line_by_field(self, attempt: Attempt) -> Paid {
        #[derive(Serialize, Deserialize)]
        struct Order {
            #[serde(default)]
            has_new_names: bool,
        }
        let order = attempt.decide("order", async || Ok(Order { has_new_names: true })).await?;
        let item = if order.has_new_names { "line 7" } else { "charge 7" };
        attempt.item(item, |key| self.charge(&attempt, "north", key)).await
    }

    /// Returns the name of the gateway for each charge.
    fn gateways(&self) -> Vec<&'static str> {
        [vec!["north"; self.north.charges()], vec!["south"; self.south.charges()]].concat()
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_step_fails_until_its_name_is_restored() {
    let shop = TwoGatewayShop::new();
    assert!(!shop.run(|shop, attempt| shop.pay(attempt, "gateway", "charge")).await);
    assert!(!shop.run(|shop, attempt| shop.pay(attempt, "gateway", "take payment")).await);
    assert!(shop.run(|shop, attempt| shop.pay(attempt, "gateway", "charge")).await);
    assert_eq!(shop.gateways(), ["north"]);
}

#[tokio::test(start_paused = true)]
async fn an_order_is_charged_once_only_if_its_decision_keeps_its_name() {
    for (decision, gateways) in [("gateway", &["north"][..]), ("route", &["north", "south"])] {
        let shop = TwoGatewayShop::new();
        assert!(!shop.run(|shop, attempt| shop.pay(attempt, "gateway", "charge")).await);
        assert!(shop.run(move |shop, attempt| shop.pay(attempt, decision, "charge")).await);
        assert_eq!(shop.gateways(), gateways);
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_item_charges_again() {
    let shop = TwoGatewayShop::new();
    assert!(!shop.run(|shop, attempt| shop.pay_line(attempt, "charge 7")).await);
    shop.run(|shop, attempt| shop.pay_line(attempt, "line 7")).await;
    assert_eq!(shop.gateways(), ["north", "north"]);
}

#[tokio::test(start_paused = true)]
async fn an_item_that_keeps_its_name_for_old_orders_charges_once() {
    let shop = TwoGatewayShop::new();
    assert!(!shop.run(|shop, attempt| shop.pay_line(attempt, "charge 7")).await);
    assert!(shop.run(TwoGatewayShop::pay_line_by_field).await);
    assert_eq!(shop.gateways(), ["north"]);
}
