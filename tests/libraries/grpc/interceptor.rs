//! An interceptor outside the layer, as in the recipe, and inside it.

use tonic::{Code, Request, Response, Status, service::Routes, transport::Channel};
use tower_idempotency::MemoryStore;

use crate::{payments::*, recipes::tonic_interceptor as recipe};

/// A handler that charges outside of a step, and then fails.
struct Ordinary(Gateway);

#[tonic::async_trait]
impl Payments for Ordinary {
    async fn charge(&self, _: Request<ChargeRequest>) -> Result<Response<ChargeReply>, Status> {
        self.0.debit().await;
        Err(Status::internal("the database is down"))
    }
}

async fn connect(routes: Routes) -> Channel {
    endpoint(serve(routes).await.port()).connect_lazy()
}

fn guarded(routes: Routes) -> Routes {
    recipe::guard(routes, &[CHARGE], &recipe::layer(MemoryStore::new()).store_timeout(PATIENCE), authenticate)
}

fn without_token() -> Request<ChargeRequest> {
    let mut request = request("anna", 7);
    request.metadata_mut().remove("authorization");
    request
}

#[tokio::test]
async fn the_recipe_authenticates_a_replay_and_gives_each_caller_a_scope() {
    let gateway = Gateway::default();
    // This handler has a step.
    let layer = recipe::layer(MemoryStore::new()).store_timeout(PATIENCE).resumable();
    let routes = recipe::guard(Routes::new(PaymentsServer::new(gateway.clone())), &[CHARGE], &layer, authenticate);
    let mut client = PaymentsClient::new(connect(routes).await);
    assert_eq!(client.charge(request("anna", 7)).await.unwrap().get_ref().id, "ch_1");

    // The interceptor has rejected it, so it has no name.
    assert_eq!(rejection(&client.charge(without_token()).await.unwrap_err()), (Code::Unauthenticated, None));
    assert_eq!(client.charge(request("ben", 7)).await.unwrap().get_ref().id, "ch_2");
    let retry = client.charge(request("anna", 7)).await.unwrap();
    assert!(is_replay(retry.metadata()) && retry.get_ref().id == "ch_1", "{retry:?}");
    assert_eq!(gateway.charges(), 2);
}

/// The service config retries `INTERNAL`, and an ordinary handler would repeat its writes each time.
#[tokio::test]
async fn with_the_recipe_the_retry_of_an_internal_error_does_not_run_the_handler() {
    let gateway = Gateway::default();
    let mut client =
        PaymentsClient::new(connect(guarded(Routes::new(PaymentsServer::new(Ordinary(gateway.clone()))))).await);
    for _ in 0..2 {
        assert_eq!(client.charge(request("anna", 7)).await.unwrap_err().code(), Code::Internal);
    }
    assert_eq!(gateway.charges(), 1);
}

#[tokio::test]
async fn with_the_recipe_a_read_needs_a_token_and_only_a_write_needs_a_key() {
    let routes =
        Routes::new(PaymentsServer::new(Gateway::default())).add_service(PricesServer::new(Gateway::default()));
    let channel = connect(guarded(routes)).await;
    let without_key = || {
        let mut request = request("anna", 7);
        request.metadata_mut().remove("idempotency-key");
        request
    };
    let mut prices = PricesClient::new(channel.clone());
    assert_eq!(prices.quote(without_key()).await.unwrap().get_ref().id, "quote");
    assert_eq!(prices.quote(without_token()).await.unwrap_err().code(), Code::Unauthenticated);
    let write = PaymentsClient::new(channel).charge(without_key()).await.unwrap_err();
    assert_eq!(rejection(&write), (Code::InvalidArgument, Some("key-missing")));
}

#[tokio::test]
async fn a_service_that_is_added_after_the_recipe_needs_no_token() {
    let routes = guarded(Routes::new(PaymentsServer::new(Gateway::default())));
    let channel = connect(routes.add_service(PricesServer::new(Gateway::default()))).await;
    assert_eq!(PricesClient::new(channel).quote(without_token()).await.unwrap().get_ref().id, "quote");
}

#[tokio::test]
async fn a_replay_skips_an_interceptor_inside_the_layer() {
    let routes = Routes::new(PaymentsServer::with_interceptor(Gateway::default(), authenticate));
    let mut client = PaymentsClient::new(connect(behind(layer().resumable(), routes)).await);
    client.charge(request("anna", 7)).await.unwrap();
    assert!(is_replay(client.charge(without_token()).await.unwrap().metadata()));
}

#[tokio::test]
async fn the_scope_cannot_read_the_result_of_an_interceptor_inside_the_layer() {
    let routes = Routes::new(PaymentsServer::with_interceptor(Gateway::default(), authenticate));
    let mut client = PaymentsClient::new(connect(behind(recipe::layer(MemoryStore::new()), routes)).await);
    let rejected = client.charge(request("anna", 7)).await.unwrap_err();
    assert_eq!(rejection(&rejected), (Code::Unauthenticated, Some("unknown-caller")));
}
