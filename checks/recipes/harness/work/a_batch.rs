use recipes_check::book;

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let batch = |last: &str| format!(r#"[{{"key":"1","item":"chair in a batch"}},{{"key":"{last}","item":"table"}}]"#);
    recipes_check::check_posts(app, "/orders", [batch("2"), batch("3")], "chair in a batch").await
}
