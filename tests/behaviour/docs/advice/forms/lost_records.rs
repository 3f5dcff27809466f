//! The store has forgotten a call that has charged the card. A new round would have a new key, and charge again.

use tower_idempotency::{IdempotencyKey, store::RecordId};

use super::*;

/// Clicks with each card, and checks that the order stays in its first round.
async fn click_in_vain(world: &World, tab: &Tab, cards: &[&str]) {
    for card in cards {
        let status = if matches!(*card, "" | "malformed") { 422 } else { 503 };
        assert_eq!(tab.pay(card).await.status, status, "{card}");
    }
    assert_eq!(tab.browser.open(&world.order).await.key, tab.key);
}

#[tokio::test]
async fn after_a_lost_record_no_rejection_starts_a_new_round() {
    for card in ["amex", "", "malformed", "used"] {
        let world = World::new().await;
        let layer = world.layer();
        let server = world.serve(layer.clone()).await;
        let tab = world.tab(&server).await;
        world.lose_reply(&tab, "visa").await;
        assert_eq!(layer.drain(PATIENCE).await, 0);
        world.pool.run("delete from idempotency_keys").await;

        click_in_vain(&world, &tab, &[card, "diners"]).await;
        assert_eq!(world.gateway.charged(), ["visa 1999"]);
    }
}

#[tokio::test]
async fn after_an_operator_has_retracted_a_charge_by_mistake_no_rejection_starts_a_new_round() {
    let world = World::new().await;
    let layer = world.layer();
    let server = world.serve(layer.clone()).await;
    let tab = world.tab(&server).await;
    world.lose_reply(&tab, "fickle").await;
    assert_eq!(layer.drain(PATIENCE).await, 0);
    let id = RecordId::new(Scope::new(format!("payments/{ANNA}")), IdempotencyKey::new(&tab.key).unwrap());
    assert_eq!(layer.retract_step(&id, "charge").await.unwrap(), Settled::Done);

    click_in_vain(&world, &tab, &["amex", "diners"]).await;
    assert_eq!(world.gateway.charged(), ["fickle 1999"]);
}
