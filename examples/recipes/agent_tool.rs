//! A tool for AI agents, in an MCP server with rmcp. `book` stands for your work.
//!
//! Leave the MCP route outside the idempotency layer. The layer would replay an error that has the status 200, and
//! reject a retry, which has a new JSON-RPC `id`.
//!
//! After an error or a crash, a `Once` runs `book` again. If that would do harm, make the `Once` resumable, and call
//! `book` in a step or a commit.

use rmcp::{ErrorData, handler::server::wrapper::Parameters, tool, tool_router};
use schemars::JsonSchema;
use serde::Deserialize;
use tower_idempotency::Once;

#[derive(Deserialize, JsonSchema)]
struct Order {
    /// A new UUID for each order. If you are not sure whether an order went through,
    /// send it again with the same UUID.
    key: String,
    item: String,
}

/// The session of one authenticated customer.
#[derive(Clone)]
struct Shop {
    once: Once,
    customer: u64,
}

#[tool_router(server_handler)]
impl Shop {
    #[tool(description = "Order an item")]
    async fn order(
        &self,
        Parameters(order): Parameters<Order>,
    ) -> Result<String, ErrorData> {
        let work = self
            .once
            .key(format!("order/{}", self.customer), &order.key)
            .input(&order.item);
        match work.run(async move |_| book(order.item).await).await {
            Ok(booked) => Ok(format!("booking {}", booked.into_result())),
            Err(error) => Err(ErrorData::internal_error(error.to_string(), None)),
        }
    }
}
