use recipes_check::book;

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    recipes_check::check_consumer(consume).await
}
