use recipes_check::charge;

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    recipes_check::check_transaction(axum::routing::post(create_charge)).await
}
