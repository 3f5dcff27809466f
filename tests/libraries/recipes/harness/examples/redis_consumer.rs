use recipes_check::book;

mod recipe {
    example!();
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    recipes_check::check_consumer(recipe::consume).await
}
