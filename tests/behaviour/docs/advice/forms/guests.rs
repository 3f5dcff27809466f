//! A shop in which guests can pay too.

use axum::{
    extract::Request,
    middleware::{Next, from_fn_with_state},
    response::Response,
};

use super::{
    forms::{Account, unavailable},
    *,
};

include!("../../../../../examples/recipes/guest_checkout.rs");

async fn serve_guests(world: &World) -> Server {
    let layer = world.layer().scope(|_| Some("payments".into()));
    let pool = world.pool.clone();
    world.serve_routes(payments(layer, world.shop()).route_layer(from_fn_with_state(pool, allow_guests))).await
}

/// Returns a shop with a guest's order, whose card was charged without a reply.
async fn interrupted_payment() -> (World, Server) {
    let world = World::new().await;
    world.pool.run("update orders set account = 0").await;
    let server = serve_guests(&world).await;
    world.lose_reply(&Browser::new(server.uri("")).await.open(&world.order).await, "visa").await;
    (world, server)
}

#[tokio::test]
async fn a_guest_resumes_the_payment_in_another_browser() {
    let (world, server) = interrupted_payment().await;
    let laptop = Browser::new(server.uri("")).await.open(&world.order).await;
    assert_eq!(laptop.pay_and_follow("amex").await, PAID);
    world.assert_paid_once_with("visa").await;
}

#[tokio::test]
async fn a_guest_who_signs_in_resumes_the_payment_whether_or_not_the_order_moves_to_the_account() {
    for account in [GUESTS, ANNA] {
        let (world, server) = interrupted_payment().await;
        world.pool.run(&format!("update orders set account = {account}")).await;
        assert_eq!(world.tab(&server).await.pay_and_follow("amex").await, PAID);
        world.assert_paid_once_with("visa").await;
    }
}

#[tokio::test]
async fn the_order_of_an_account_still_needs_its_login() {
    let world = World::new().await;
    let server = serve_guests(&world).await;
    let anna = world.tab(&server).await;
    let guest = Tab { browser: Browser::new(server.uri("")).await, ..anna.clone() };
    assert_eq!(guest.pay("amex").await.headers["location"], "/login");
    let bert = Tab { browser: Browser::signed_in(server.uri(""), 8).await, ..anna.clone() };
    assert!(bert.pay_and_follow("amex").await.starts_with(NO_ORDER));
    assert_eq!(anna.pay_and_follow("visa").await, PAID);
    world.assert_paid_once_with("visa").await;
}

#[tokio::test]
async fn a_guest_whose_order_has_expired_gets_its_page_and_a_refund() {
    let world = World::new().await;
    world.pool.run("update orders set account = 0").await;
    let server = serve_guests(&world).await;
    let tab = Browser::new(server.uri("")).await.open(&world.order).await;
    world.lose_reply(&tab, "visa").await;
    world.pool.run("delete from orders").await;
    assert!(tab.pay_and_follow("amex").await.starts_with(NO_ORDER));
    assert!(world.gateway.ledger().has_charged("visa"));
    assert_eq!(world.gateway.charged(), [""; 0]);
}
