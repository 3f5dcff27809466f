use recipes_check::book;

example!();

#[tokio::main]
async fn main() {
    use async_graphql::{EmptySubscription, Request, Schema, value};
    struct Query;
    #[Object]
    impl Query {
        async fn ready(&self) -> bool {
            true
        }
    }
    let once = Once::new(tower_idempotency::MemoryStore::new());
    let schema = Schema::build(Query, Mutation, EmptySubscription).data(once).finish();
    for customer in [1, 2, 1, 2] {
        let request = Request::new(r#"mutation { book(key: "7001", item: "chair for GraphQL") }"#);
        let response = schema.execute(request.data(Customer(customer))).await;
        assert_eq!(response.into_result().unwrap().data, value!({ "book": customer }));
    }
    assert!(schema.execute(r#"mutation { book(key: "7001", item: "chair for GraphQL") }"#).await.is_err());
    assert_eq!(recipes_check::bookings("chair for GraphQL"), 2);
}
