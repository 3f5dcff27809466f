use recipes_check::book;

example!();

#[tokio::main]
async fn main() {
    use async_graphql::{EmptySubscription, Schema, value};
    struct Query;
    #[Object]
    impl Query {
        async fn ready(&self) -> bool {
            true
        }
    }
    let once = Once::new(tower_idempotency::MemoryStore::new());
    let schema = Schema::build(Query, Mutation, EmptySubscription).data(once).finish();
    for _ in 0..2 {
        let response = schema.execute(r#"mutation { book(key: "7001", item: "chair for GraphQL") }"#).await;
        assert_eq!(response.into_result().unwrap().data, value!({ "book": 1 }));
    }
}
