extern crate tonic_0_12 as tonic;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    example!();
    let mut service = server.into_service();
    for replayed in [false, true] {
        let request = Request::post("/").header("idempotency-key", "invoice-17").body(tonic::body::empty_body())?;
        let response = tower::Service::call(&mut service, request).await?;
        assert_eq!(response.headers().contains_key("idempotent-replayed"), replayed);
    }
    Ok(())
}
