use recipes_check::book;

example!();

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let event = |pending: u8| format!(r#"{{"id":"evt_7","type":"invoice.paid","pending_webhooks":{pending}}}"#);
    recipes_check::check_posts(app, "/webhooks/stripe", [event(2), event(1)], "invoice.paid").await
}
