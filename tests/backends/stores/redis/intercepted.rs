//! Which commands a call sends, and what happens if a record changes between them or a reply is missing.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use redis::{
    Arg, Cmd, Pipeline, RedisFuture, Value,
    aio::{ConnectionLike, ConnectionManager},
};
use support::redis_server::connect_patiently;
use tower_idempotency::store::{Filter, Stats};

use super::*;

/// A connection that calls a function with the name of each single command before it sends that command. It omits the
/// first reply of a pipeline that has several writes.
#[derive(Clone)]
struct Intercepted(ConnectionManager, Arc<dyn Fn(&str) + Send + Sync>);

impl ConnectionLike for Intercepted {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        if let Some(Arg::Simple(name)) = command.args_iter().next() {
            self.1(str::from_utf8(name).unwrap());
        }
        self.0.req_packed_command(command)
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let mut replies = self.0.req_packed_commands(pipeline, offset, count).await?;
            Ok(replies.split_off(usize::from(count > 2)))
        })
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn each_call_sends_one_command_and_runs_a_script_only_if_it_has_to() {
    let server = Server::start(&[]);
    let can_compare = redis::cmd("SET").arg(&["x", "y", "IFEQ", "z"]).exec(&mut server.connection()).is_ok();
    let names = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&names);
    let note = move |name: &str| noted.lock().unwrap().push(name.to_owned());
    let store = RedisStore::new(Intercepted(server.connect_patiently().await, Arc::new(note)));
    let sent = || std::mem::take(&mut *names.lock().unwrap());
    // These load the scripts, and show whether the server can compare.
    let _ = store.claim(&id("absent"), &claim().replacing(Token::random())).await.unwrap();
    sent();
    completed(&store, "first", claimed(&store, "first").await, "{}").await;
    assert_eq!(sent()[..2], ["SET", "SET"]);
    completed(&store, "second", claimed(&store, "second").await, "{}").await;
    sent();

    completed(&store, "k", claimed(&store, "k").await, "{}").await;
    assert_eq!(sent(), ["SET", if can_compare { "SET" } else { "EVALSHA" }]);
    let _ = store.claim(&id("k"), &claim()).await.unwrap();
    assert_eq!(sent(), ["SET"], "a replay");
    let _ = store.claim(&id("k"), &claim().replacing(Token::random())).await.unwrap();
    assert_eq!(sent(), ["EVALSHA"], "a takeover");
}

#[tokio::test]
async fn a_check_fails_if_the_server_loses_its_test_record() {
    let server = Arc::new(Server::start(&[]));
    // The first script renews the record, and the second one completes it.
    for lost_before in [Some(0), Some(1), None] {
        let admin = Arc::clone(&server);
        let writes = AtomicUsize::new(0);
        let flush = move |name: &str| {
            if name == "EVALSHA" && Some(writes.fetch_add(1, SeqCst)) == lost_before {
                admin.command::<()>(&["FLUSHALL"]);
            }
        };
        let store = RedisStore::new(Intercepted(server.connect_patiently().await, Arc::new(flush)));
        assert_eq!(store.check().await.is_err(), lost_before.is_some(), "{lost_before:?}");
    }
}

/// Such a user cannot run scripts, so each record takes several commands.
#[tokio::test]
async fn a_record_that_is_released_and_claimed_while_a_read_only_user_lists_it_is_not_unreadable() {
    const NAME: &str = "idempotency:tenant:k";
    let server = Arc::new(Server::start(&[]));
    server.command::<()>(&["ACL", "SETUSER", "reader", "on", ">one", "%R~*", "+@read"]);
    claimed(&store(&server).await, "k").await;
    let text: String = server.command(&["GET", NAME]);
    let admin = Arc::clone(&server);
    let change = move |name: &str| match name {
        "EVAL" => admin.command::<()>(&["DEL", NAME]),
        "PTTL" => admin.command::<()>(&["SET", NAME, &text, "PX", "60000"]),
        _ => {}
    };
    let connection = connect_patiently(&format!("redis://reader:one@{}", server.address())).await;
    let reader = RedisStore::new(Intercepted(connection, Arc::new(change)));

    assert_eq!(Stats::of(&reader, &Filter::new()).await.unwrap().unreadable, 0);
    assert!(server.command::<bool>(&["EXISTS", NAME]));
}

#[tokio::test]
async fn no_call_gets_the_reply_of_another_if_a_batch_lacks_a_reply() {
    let server = Server::start(&[]);
    let _replica = server.replica();
    let connection = Intercepted(server.connect_patiently().await, Arc::new(|_| ()));
    let store = RedisStore::new(connection.clone()).wait_for_replicas(1, LONG.term, connection);
    claimed(&store, "existing").await;

    let claim = async |key| store.claim(&id(key), &claim()).await;
    let (existing, new) = tokio::join!(claim("existing"), claim("new"));
    assert!(existing.unwrap_err().is_unavailable() && new.unwrap_err().is_unavailable());
}
