use recipes_check::book;

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    use rmcp::{ServiceExt, model::CallToolRequestParams};
    let once = Once::new(tower_idempotency::MemoryStore::new());
    let order = serde_json::json!({ "key": "7001", "item": "chair for an agent" });
    for customer in [1, 2, 1, 2] {
        let (server, client) = tokio::io::duplex(4096);
        let shop = Shop { once: once.clone(), customer };
        tokio::spawn(async move { shop.serve(server).await.unwrap().waiting().await });
        let client = ().serve(client).await?;
        let call = CallToolRequestParams::new("order").with_arguments(order.as_object().unwrap().clone());
        let result = serde_json::to_string(&client.call_tool(call).await?)?;
        assert!(result.contains(&format!("booking {customer}")), "{result}");
    }
    Ok(())
}
