//! A server, or a proxy in front of it, hides its settings, reports an old version, or fails `INFO` for a while.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use support::{
    calls::assert_mentions,
    prelude::{Charges, PATIENCE, charge},
    redis_server::{connect_patiently, prefix},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};
use tower_idempotency::{IdempotencyLayer, OnOutage};

use super::{
    eviction::{ADVICE, let_a_minute_pass, set_policy},
    *,
};

const PASSING_ERRORS: [Reply; 5] = [
    Reply::Error("upstream failure"),
    Reply::Error("ERR max number of clients reached"),
    Reply::Error("LOADING Redis is loading the dataset in memory"),
    Reply::Error("BUSY Redis is busy running a script"),
    Reply::Close,
];

/// What a client gets for `INFO`.
#[derive(Debug, Clone, Copy)]
enum Reply {
    Real,
    Text(&'static str),
    Null,
    Error(&'static str),
    /// The connection is closed, as twemproxy does for a command that it lacks.
    Close,
}

/// A proxy that passes on every command but `INFO`.
struct InfoProxy {
    url: String,
    reply: Arc<Mutex<Reply>>,
    calls: Arc<AtomicUsize>,
}

impl InfoProxy {
    async fn before(server: &Server, reply: Reply) -> Self {
        println!("{reply:?}");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let proxy = Self { url, reply: Arc::new(Mutex::new(reply)), calls: Arc::default() };
        let (address, reply, calls) = (server.address(), Arc::clone(&proxy.reply), Arc::clone(&proxy.calls));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(address).await.unwrap();
                tokio::spawn(pass(client, server, Arc::clone(&reply), Arc::clone(&calls)));
            }
        });
        proxy
    }

    fn reply_with(&self, reply: Reply) {
        println!("{reply:?}");
        *self.reply.lock().unwrap() = reply;
    }
}

/// Replaces `INFO` with a command that has the wanted reply, so that all replies stay in order.
async fn pass(mut client: TcpStream, mut server: TcpStream, reply: Arc<Mutex<Reply>>, calls: Arc<AtomicUsize>) {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let info = redis::cmd("INFO").get_packed_command();
    let upwards = async {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(read @ 1..) = from_client.read(&mut buffer).await {
            let mut bytes = buffer[..read].to_vec();
            if let Some(start) = bytes.windows(info.len()).position(|bytes| bytes == info) {
                calls.fetch_add(1, SeqCst);
                let command = match *reply.lock().unwrap() {
                    Reply::Real => info.clone(),
                    Reply::Text(text) => redis::cmd("ECHO").arg(text).get_packed_command(),
                    Reply::Null => redis::cmd("GET").arg("absent").get_packed_command(),
                    Reply::Error(text) => {
                        redis::cmd("EVAL").arg(("return {err = ARGV[1]}", 0, text)).get_packed_command()
                    }
                    Reply::Close => return,
                };
                bytes.splice(start..start + info.len(), command);
            }
            if to_server.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = upwards => {}
        _ = copy(&mut from_server, &mut to_client) => {}
    }
}

/// Checks that a claim fails with this advice, and that not even a layer that fails open runs its handler.
async fn assert_refuses(store: &(impl Store + Clone), advice: &[&str]) {
    assert_mentions(&told(&store.claim(&id("refused"), &claim()).await.unwrap_err()), advice);
    let layer = IdempotencyLayer::new(store.clone()).store_timeout(PATIENCE).on_outage(OnOutage::Proceed);
    assert_eq!(charge(&layer, "refused", &Charges::free()).await.status, 503);
}

/// Checks that `connect`, `check` and the claims of a store that has not connected by itself give the same advice.
async fn assert_all_refuse(url: &str, advice: &[&str]) {
    assert_mentions(&told(&RedisStore::connect(url).await.unwrap_err()), advice);
    assert_mentions(&told(&RedisStore::connect_lazy(url).unwrap().check().await.unwrap_err()), advice);
    assert_refuses(&RedisStore::connect_lazy(url).unwrap(), advice).await;
    assert_refuses(&RedisStore::new(connect_patiently(url).await), advice).await;
}

#[tokio::test]
async fn a_server_whose_info_is_renamed_is_refused_unless_eviction_is_allowed() {
    let server = Server::start(&["--rename-command", "INFO", "other"]);
    assert_all_refuse(&server.url(), &["INFO", "noeviction", "allow_eviction"]).await;
    claimed(&RedisStore::connect(server.url()).allow_eviction().await.unwrap(), "k").await;
}

#[tokio::test]
async fn a_server_that_hides_its_policy_is_refused_unless_eviction_is_allowed() {
    let server = Server::start(&[]);
    for reply in [
        Reply::Text("redis_version:7.2.0\r\n"),
        Reply::Text("redis_version:7.2.0\r\nmaxmemory:0\r\nmaxmemory_policy:\r\n"),
        Reply::Null,
        Reply::Error("unsupported command 'info'"),
        Reply::Error("DENIED by the proxy"),
        Reply::Close,
    ] {
        let proxy = InfoProxy::before(&server, reply).await;
        assert_all_refuse(&proxy.url, &["INFO", "noeviction", "allow_eviction"]).await;
        claimed(&RedisStore::connect(&*proxy.url).allow_eviction().await.unwrap().prefix(prefix()), "k").await;
    }
}

#[tokio::test]
async fn connect_names_a_version_that_is_too_old_even_if_eviction_is_allowed() {
    let server = Server::start(&[]);
    let old = Reply::Text("redis_version:6.2.14\r\nmaxmemory_policy:noeviction\r\n");
    let proxy = InfoProxy::before(&server, old).await;
    assert_all_refuse(&proxy.url, &["6.2", "7.0"]).await;
    assert_mentions(&told(&RedisStore::connect(&*proxy.url).allow_eviction().await.unwrap_err()), &["6.2", "7.0"]);
}

#[tokio::test]
async fn a_passing_error_does_not_make_the_store_forget_that_its_server_evicts() {
    let server = Server::start(&[]);
    set_policy(&server, "volatile-lru");
    let proxy = InfoProxy::before(&server, Reply::Real).await;
    let store = RedisStore::connect_lazy(&*proxy.url).unwrap();
    for reply in [Reply::Real].into_iter().chain(PASSING_ERRORS) {
        proxy.reply_with(reply);
        assert_refuses(&store, &ADVICE).await;
        assert_mentions(&told(&store.check().await.unwrap_err()), &ADVICE);
    }

    set_policy(&server, "noeviction");
    proxy.reply_with(Reply::Real);
    claimed(&store, "k").await;
}

#[tokio::test]
async fn a_passing_error_does_not_stop_a_store_that_has_found_its_server_safe() {
    let server = Server::start(&[]);
    for error in PASSING_ERRORS {
        let proxy = InfoProxy::before(&server, Reply::Real).await;
        let store = RedisStore::connect(&*proxy.url).await.unwrap().prefix(prefix());
        proxy.reply_with(error);
        store.check().await.unwrap_err();
        claimed(&store, "checked").await;

        let calls = proxy.calls.load(SeqCst);
        let_a_minute_pass().await;
        let is_served = async || store.claim(&id("k"), &claim()).await.ok();
        let _ = until("a claim starts the background task", is_served).await;
        until("that task has asked", async || (proxy.calls.load(SeqCst) > calls).then_some(())).await;
        for _ in 0..3 {
            let _ = until("claims are still served", is_served).await;
        }
    }
}

#[tokio::test]
async fn a_running_store_stops_when_its_server_no_longer_shows_its_policy() {
    let server = Server::start(&[]);
    for reply in [
        Reply::Error("NOPERM this user has no permissions to run the 'info' command"),
        Reply::Error("ERR unknown command 'INFO', with args beginning with:"),
        Reply::Error("unsupported command 'info'"),
        Reply::Text("redis_version:7.2.0\r\n"),
    ] {
        let proxy = InfoProxy::before(&server, Reply::Real).await;
        let store = RedisStore::connect(&*proxy.url).await.unwrap();
        proxy.reply_with(reply);
        let_a_minute_pass().await;
        until("the store refuses claims", async || store.claim(&id("k"), &claim()).await.err()).await;
        assert_refuses(&store, &["INFO", "allow_eviction"]).await;
    }
}

#[tokio::test]
async fn a_server_that_is_loading_at_startup_is_an_outage_and_is_asked_again() {
    let server = Server::start(&[]);
    set_policy(&server, "volatile-lru");
    let proxy = InfoProxy::before(&server, Reply::Error("LOADING Redis is loading the dataset in memory")).await;
    let store = RedisStore::connect(&*proxy.url).await.unwrap();
    let layer = IdempotencyLayer::new(store.clone()).store_timeout(PATIENCE).on_outage(OnOutage::Proceed);
    assert_eq!(charge(&layer, "k", &Charges::free()).await.status, 201);

    proxy.reply_with(Reply::Real);
    assert_refuses(&store, &ADVICE).await;
}
