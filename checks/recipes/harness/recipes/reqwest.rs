#[tokio::main]
async fn main() -> Result<(), tower::BoxError> {
    let address = recipes_check::busy_at_first().await?;
    example!();
    Ok(())
}
