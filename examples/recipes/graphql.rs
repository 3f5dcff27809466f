//! An async-graphql mutation whose client sends the same `key` argument in each retry. `book` stands for your work.
//!
//! Leave the GraphQL route outside the idempotency layer. The layer would replay an error that has the status 200, and
//! reject the second request of a persisted query, which adds the query's text.
//!
//! After an error or a crash, a `Once` runs `book` again. If that would do harm, make the `Once` resumable, and call
//! `book` in a step or a commit.

use async_graphql::{Context, Object, Result};
use tower_idempotency::Once;

struct Customer(u64);
struct Mutation;

#[Object]
impl Mutation {
    /// Books an item once for each key, and returns the number of the booking.
    async fn book(
        &self,
        context: &Context<'_>,
        key: String,
        item: String,
    ) -> Result<u64> {
        let once = context.data::<Once>()?;
        let Customer(customer) = context.data()?; // From your authentication.
        let work = once.key(format!("book/{customer}"), key).input(&item);
        Ok(work.run(async move |_| book(item).await).await?.into_result())
    }
}
