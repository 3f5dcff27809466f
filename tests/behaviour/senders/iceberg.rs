//! The recipe for an Iceberg REST catalog, whose client reads 409 as a commit that has certainly failed.

use super::{recipes::iceberg::iceberg, *};

const UUID: Line<'_> = (KEY.0, "017f22e2-79b0-7cc3-98c4-dc0c0c07398f");

/// The client goes by the code in the body.
fn code(response: &Answer) -> u16 {
    assert_eq!(json(response)["error"]["code"], response.status.as_u16());
    response.status.as_u16()
}

#[tokio::test]
async fn a_commit_that_may_have_succeeded_never_gets_409() {
    for status in ["200", "502"] {
        let shop = EchoShop::open(iceberg(layer().response_limit(1))).await;
        let first = tokio::spawn(shop.post(&[UUID, HOLD, ("x-status", status)], ""));
        shop.runs.reach(1).await;
        let early = shop.post(&[UUID], "").await;
        assert_eq!((code(&early), early.headers.contains_key("retry-after")), (503, true));
        shop.gate.notify_one();
        first.await.unwrap();
        assert_eq!((code(&shop.post(&[UUID], "").await), shop.runs.total()), (500, 1));
    }
}

#[tokio::test]
async fn an_interrupted_commit_is_not_applied_again_because_it_would_conflict_with_itself() {
    for first in [HOLD, ("x-status", "502"), ("x-status", "503")] {
        let limit = if first == HOLD { Duration::from_millis(500) } else { Duration::from_secs(600) };
        let shop = EchoShop::open(iceberg(layer().run_timeout(limit))).await;
        assert!(shop.post(&[UUID, first], "").await.status.is_server_error());
        assert_eq!(code(&shop.post(&[UUID, ("x-status", "409")], "").await), 500);
    }
}

#[tokio::test]
async fn a_conflict_of_the_catalog_is_replayed() {
    let shop = EchoShop::open(iceberg(layer())).await;
    for status in ["409", "200"] {
        assert_eq!(shop.send("DELETE", "/tables/a", &[UUID, ("x-status", status)], "").await.status, 409);
    }
    assert_eq!(code(&shop.post(&[KEY], "").await), 400);
    assert_eq!(json(&shop.post(&[], "").await)["run"], 2);
}

#[tokio::test]
async fn the_recipe_keeps_guarding_the_other_routes_of_its_layer() {
    let shop = EchoShop::open(iceberg(layer().scope(caller).methods([http::Method::PUT, http::Method::PATCH]))).await;
    for method in ["PUT", "PUT", "PATCH", "PATCH"] {
        assert_eq!(shop.send(method, "/roles/1", &[UUID, ("x-caller", method)], "").await.status, 201);
    }
    assert_eq!(shop.runs.total(), 2);
}
