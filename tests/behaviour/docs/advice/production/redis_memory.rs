//! Measures the table "Memory on Redis" of `docs/costs.md`, with the layer of the production setup.

use support::redis_server::Server;
use tower_idempotency::RedisStore;
use uuid::Uuid;

use super::*;

const KEYS: u64 = 10_000;

fn used_memory(server: &Server) -> u64 {
    let info: String = server.command(&["INFO", "memory"]);
    info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

#[ignore = "the figures depend on the server's version and allocator, so only `just release-check` runs it"]
#[tokio::test(flavor = "multi_thread")]
async fn a_key_takes_the_memory_that_the_page_states() {
    let page = support::read("docs/costs.md");
    let table = page.split("## Memory on Redis").nth(1).unwrap().split("\n## ").next().unwrap();
    let number = |cell: &str| cell.trim().replace(',', "").parse::<u64>().ok();
    let rows =
        table.lines().filter_map(|row| <[u64; 2]>::try_from(Vec::from_iter(row.split('|').filter_map(number))).ok());
    let mut figures = Vec::new();
    for [body, stated] in rows {
        let server = Server::start(&[]);
        let layer = layer(RedisStore::connect(server.url()).await.unwrap()).store_timeout(PATIENCE);
        let respond = async move || ([("content-type", "application/json")], "7".repeat(body as usize));
        let app = Router::new().route("/", post(respond)).route_layer(layer.scope(|_| Some("user/123456".into())));
        let request =
            async || assert_eq!(send(&app, "POST /", "", &Uuid::new_v4().to_string(), "{}").await.status, 200);
        request().await;
        let before = used_memory(&server);
        stream::iter(0..KEYS).for_each_concurrent(8, |_| request()).await;
        figures.push((body, (used_memory(&server) - before) / KEYS, stated));
    }
    println!("bytes of the body, measured for each key, and stated: {figures:?}");
    assert!(!figures.is_empty());
    assert!(figures.iter().all(|(_, measured, stated)| measured.abs_diff(*stated) < stated / 5), "{figures:?}");
}
