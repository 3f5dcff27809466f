//! What a listing costs, and what it needs of a hosted server.

use redis::{
    Arg, Cmd, Pipeline, RedisFuture, Value,
    aio::{ConnectionLike, ConnectionManager},
};
use support::sockets::PATIENCE;
use tokio::time::timeout;
use tower_idempotency::{
    Attempt, Once, Scope,
    store::{Filter, Inspect, Stats},
    testing,
};

use super::*;

/// A connection to a server that rejects each script without keys.
#[derive(Clone)]
struct NeedsKeys(ConnectionManager);

fn lacks_keys(command: &Cmd) -> bool {
    let is = |at, word: &str| matches!(command.args_iter().nth(at), Some(Arg::Simple(it)) if it == word.as_bytes());
    (is(0, "EVAL") || is(0, "EVALSHA")) && is(2, "0")
}

impl ConnectionLike for NeedsKeys {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        if lacks_keys(command) {
            return Box::pin(async { redis::parse_redis_value(b"-ERR a script needs a key\r\n") });
        }
        self.0.req_packed_command(command)
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        assert!(!pipeline.cmd_iter().any(lacks_keys));
        self.0.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn recoveries_listings_and_erasing_need_no_script_without_keys() {
    let server = Server::start(&["--appendonly", "yes"]);
    let store = RedisStore::new(NeedsKeys(server.connect_patiently().await));
    assert_eq!(store.check().await.unwrap(), []);
    testing::a_list_tells_what_became_of_each_record(&store).await;

    let once = Once::new(store.clone()).store_timeout(LONG.term).recover_after(Duration::from_millis(100));
    let once = once.recover("payments", async |_| Ok(()));
    let work = async |attempt: Attempt| attempt.step("charge", async |_| Err::<(), _>("timeout")).await;
    once.key("tenant", "k").run(work).await.unwrap_err();
    until("the work is recovered", || kept(&store, "k")).await;
    let erased = once.erase_scope(&Scope::new("tenant")).await.unwrap();
    assert!(!kept(&store, "k").await.unwrap().is_replayable(), "{erased:?}");
}

#[tokio::test]
async fn a_check_names_a_missing_privilege_although_scripts_need_keys() {
    let server = Server::start(&[]);
    let store = RedisStore::new(NeedsKeys(server.connect_patiently().await));
    server.command::<()>(&["ACL", "SETUSER", "default", "-pexpireat"]);
    assert!(told(&store.check().await.unwrap_err()).contains("+pexpireat"));
}

#[tokio::test]
async fn a_check_warns_if_the_server_cannot_list() {
    let server = Server::start(&["--rename-command", "SCAN", "other", "--appendonly", "yes"]);
    let warnings = timeout(PATIENCE, store(&server).await.check()).await.expect("the check ends").unwrap();
    assert!(warnings.contains(&RedisWarning::CannotList), "{warnings:?}");
}

#[tokio::test]
async fn a_scan_sends_one_command_for_each_completed_record() {
    const RECORDS: usize = 300;
    let server = Server::start(&[]);
    let store = store(&server).await;
    for key in (0..RECORDS).map(|key| key.to_string()) {
        completed(&store, &key, claimed(&store, &key).await, "paid").await;
    }
    let abandoned = Claim::new(Token::random(), claim().fingerprint, Lease { term: Duration::ZERO, ..LONG });
    let _: Claimed = store.claim(&id("abandoned"), &abandoned).await.unwrap();
    // The handshake of a later connection would be counted.
    let mut observer = server.connection();
    server.command::<()>(&["CONFIG", "RESETSTAT"]);

    assert_eq!(Stats::of(&store, &Filter::new().abandoned()).await.unwrap().abandoned, 1);
    let stats: String = redis::cmd("INFO").arg("commandstats").query(&mut observer).unwrap();
    let calls = stats.split(":calls=").skip(1).map(|rest| rest.split(',').next().unwrap().parse::<usize>().unwrap());
    assert!((RECORDS..RECORDS + 10).contains(&calls.sum::<usize>()), "{stats}");
}

#[tokio::test]
async fn a_listing_skips_keys_of_other_types_and_keys_that_its_user_may_not_read() {
    let server = Server::start(&[]);
    let store = store(&server).await;
    claimed(&store, "own").await;
    server.command::<()>(&["RPUSH", "idempotency:tenant:queue", "item"]);
    server.command::<()>(&["SET", "idempotency:other:key", "text"]);
    server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~idempotency:tenant:*"]);
    for filter in [Filter::new(), Filter::new().in_flight()] {
        let page = store.list(&filter, None, 100).await.unwrap();
        assert_eq!((page.records.len(), page.unreadable), (1, 0));
    }
}

#[tokio::test]
async fn a_user_who_may_only_read_lists_what_any_other_user_does() {
    for rights in [&["resetkeys", "%R~idempotency:*"][..], &["-@all", "+@read"]] {
        let server = Server::start(&[]);
        let store = store(&server).await;
        claimed(&store, "running").await;
        completed(&store, "done", claimed(&store, "done").await, "paid").await;
        let abandoned = Claim::new(Token::random(), claim().fingerprint, Lease { term: Duration::ZERO, ..LONG });
        let _: Claimed = store.claim(&id("abandoned"), &abandoned).await.unwrap();
        server.command::<()>(&["RPUSH", "idempotency:tenant:queue", "item"]);
        server.command::<()>(&["SET", "idempotency:tenant:damaged", "text"]);
        let count = async |filter| {
            let stats = Stats::of(&store, &filter).await.unwrap();
            ([stats.in_flight, stats.abandoned, stats.completed, stats.unreadable], stats.response_bytes)
        };
        let expected = [count(Filter::new()).await, count(Filter::new().abandoned()).await];
        assert_eq!(expected[0].0, [1; 4]);
        server.command::<()>(&[&["ACL", "SETUSER", "default"], rights].concat());
        assert_eq!([count(Filter::new()).await, count(Filter::new().abandoned()).await], expected, "{rights:?}");
    }
}

#[tokio::test]
async fn erasing_a_scope_fails_if_its_user_may_not_read_or_change_the_records() {
    for keys in ["~idempotency:other:*", "%R~idempotency:*"] {
        let server = Server::start(&[]);
        let store = store(&server).await;
        completed(&store, "k", claimed(&store, "k").await, "Anna").await;
        server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys", keys]);
        let error = Once::new(store).erase_scope(&Scope::new("tenant")).await.expect_err(keys);
        assert!(error.is_unavailable(), "{}", told(&error));
    }
}

#[tokio::test]
async fn a_damaged_record_counts_only_in_the_listing_of_its_own_scope() {
    let server = Server::start(&[]);
    let store = super::store(&server).await;
    server.command::<()>(&["SET", "idempotency:anna:k", "1 STARTED x"]);
    for (scope, unreadable) in [("anna", 1), ("ann", 0)] {
        let page = timeout(PATIENCE, store.list(&Filter::new().scope(scope.into()), None, 100)).await;
        assert_eq!(page.expect("the listing ends").unwrap().unreadable, unreadable);
    }
}

#[tokio::test]
async fn a_listing_fails_if_its_user_may_not_run_a_command_that_reads_the_records() {
    let server = Server::start(&[]);
    let store = store(&server).await;
    claimed(&store, "k").await;
    for (right, filter) in [("-getrange", Filter::new().in_flight()), ("-pttl", Filter::new())] {
        server.command::<()>(&["ACL", "SETUSER", "default", "+@all", right]);
        assert!(store.list(&filter, None, 100).await.expect_err(right).is_unavailable());
    }
}

#[tokio::test]
async fn erasing_a_scope_fails_if_its_user_may_not_run_getrange() {
    let server = Server::start(&[]);
    let store = store(&server).await;
    completed(&store, "k", claimed(&store, "k").await, "Anna").await;
    server.command::<()>(&["ACL", "SETUSER", "default", "-getrange"]);
    assert!(store.list(&Filter::new(), None, 100).await.unwrap_err().is_unavailable());
    assert!(Once::new(store).erase_scope(&Scope::new("tenant")).await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn a_record_that_is_kept_forever_is_listed_without_an_expiry() {
    let server = Server::start(&[]);
    let store = store(&server).await;
    let forever = Lease { term: Duration::ZERO, unsettled: Duration::MAX };
    let _ = store.claim(&id("k"), &Claim::new(Token::random(), claim().fingerprint, forever)).await.unwrap();
    assert_eq!(store.list(&Filter::new(), None, 100).await.unwrap().records[0].expires_in, Duration::MAX);
}
