//! A Redis connection that replaces itself when it can no longer be used.
//!
//! The `ConnectionManager` of redis-rs reconnects after a socket has closed. But if a host vanishes, the socket just
//! falls silent, and after a failover, it still leads to the old primary. So a [`ManagedRedis`] sends each call on its
//! current [`Link`], which is one redis-rs connection, and watches what happens:
//!
//! | what happens                       | the link                               | the call                  |
//! | ---------------------------------- | -------------------------------------- | ------------------------- |
//! | one server fails, or is read-only  | is dropped; the next call opens one    | fails                     |
//! | a cluster's link has an I/O error  | is used until a new one is open        | fails                     |
//! | no reply arrives for 500 ms        | is used until a new one is open        | follows its [`OnSilence`] |
//! | Sentinel names another primary     | is *outdated*; the next call opens one | fails, even with a reply  |
//!
//! All calls that need a new link share one attempt to open it. This module never resends a command. It reports a
//! broken connection, and the store decides whether to resend.
//!
//! A socket is driven by the Tokio runtime that opened it, and stalls if that runtime blocks. So once a second runtime
//! calls, as with the workers of actix-web, links are opened on a dedicated thread, the *store thread*.

use std::{
    fmt, io, mem,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, FutureExt, Shared, select};
use redis::{
    Cmd, ConnectionInfo, ErrorKind, Pipeline, RedisError, RedisFuture, RedisResult, Value, aio::ConnectionLike,
    cluster_routing::RoutingInfo,
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::driver::{ServerOrCluster, open_server};
use crate::{observe::code::STORE_CONFIGURATION, store::home::Home};

/// After this time without a reply, another connection is opened. It can be short, because calls keep waiting on the
/// old connection until the new one works.
const SILENCE_LIMIT: Duration = Duration::from_millis(500);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a single command. It is a last resort, because a layer's `store_timeout` is shorter by default.
///
/// Pipelines get no timeout here. They may contain a `WAIT` of any length, so their senders set one.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The shortest time between two attempts to connect.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

/// The automatically reconnecting connection that [`RedisStore::connect`](crate::RedisStore::connect) and its variants
/// open.
///
/// The underlying connection is replaced if it breaks, if its server is no longer the primary, or if it delivers no
/// reply for 500 ms while a new connection works. Connecting times out after 5 s, and a command after 30 s. Clones
/// share the connection.
///
/// ```
/// use tower_idempotency::{ManagedRedis, RedisStore};
///
/// struct AppState {
///     /// The same type for one server, Sentinel and a cluster.
///     store: RedisStore<ManagedRedis>,
/// }
/// ```
#[derive(Clone)]
pub struct ManagedRedis {
    connector: Arc<Connector>,
    state: Arc<Mutex<LinkState>>,
}

/// Opens links. A [`ManagedRedis`] shares its connector with the separate connections that are made from it.
struct Connector {
    open: Box<dyn Fn() -> BoxFuture<'static, RedisResult<ServerOrCluster>> + Send + Sync>,
    /// A counter that `sentinel` increases when the sentinels name another primary, or none. A link is outdated if it
    /// was opened under a lower value. Without Sentinel, the value never changes.
    generation: Arc<AtomicU64>,
    /// Selects the runtime that opens links, and therefore drives their sockets.
    home: Home,
    /// Whether the next rejected login is logged as a mistake in the configuration.
    logs_rejected_login: AtomicBool,
}

/// The link that calls use, and the attempt to open the next one.
#[derive(Default)]
struct LinkState {
    /// Whether links are opened on the [store thread](crate::store::home), instead of the first runtime.
    is_on_store_thread: bool,
    current: Option<Arc<Link>>,
    attempt: Option<ConnectAttempt>,
    /// The earliest time at which another attempt may start.
    next_attempt_at: Option<Instant>,
}

/// An attempt to open a link, which all waiting calls share. It runs in a task, so it continues if they time out.
type ConnectAttempt = Shared<BoxFuture<'static, RedisResult<Arc<Link>>>>;

/// An open connection of the driver, and what is known about its health.
struct Link {
    connection: ServerOrCluster,
    /// The connector's generation when it began to open this link.
    generation: u64,
    /// Counts the replies of a single server, so that a waiting call can tell whether other calls still get theirs.
    reply_count: AtomicU64,
    /// Whether a [`PingOnDrop`] is waiting for the reply to its `PING`.
    has_pending_ping: AtomicBool,
}

/// What a waiting call does once its connection has stopped responding and has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnSilence {
    /// The call fails at once, so that its caller can resend it on the new connection.
    Interrupt,
    /// The call keeps waiting, because it may only be slow, for example with a large response. This is the default.
    KeepWaiting,
}

tokio::task_local! {
    // The store knows its connection only as a `ConnectionLike`, which has no argument for this.
    static ON_SILENCE: OnSilence;
}

impl OnSilence {
    /// Applies this choice to the commands that `call` sends on a [`ManagedRedis`]. Other connections ignore it.
    pub(super) fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        ON_SILENCE.scope(self, call)
    }

    /// Returns the choice of the call that is being polled.
    fn current() -> Self {
        ON_SILENCE.try_with(|choice| *choice).unwrap_or(Self::KeepWaiting)
    }
}

impl ConnectionLike for ManagedRedis {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        let request = move |mut driver: ServerOrCluster| async move {
            let reply = driver.as_connection().req_packed_command(command).await?;
            check_usable(&reply)?;
            Ok(reply)
        };
        Box::pin(async move { with_timeout(COMMAND_TIMEOUT, self.send(request)).await })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        let request = move |mut driver: ServerOrCluster| async move {
            let replies = driver.as_connection().req_packed_commands(pipeline, offset, count).await?;
            for reply in &replies {
                check_usable(reply)?;
            }
            Ok(replies)
        };
        Box::pin(self.send(request))
    }

    fn get_db(&self) -> i64 {
        match &self.lock_state().current {
            Some(link) => link.connection.clone().as_connection().get_db(),
            None => 0,
        }
    }
}

impl ManagedRedis {
    /// Creates a connection that calls `open` on first use, and whenever it needs a new link.
    ///
    /// Incrementing `generation` outdates the links that were opened earlier.
    pub(super) fn new<C, F>(open: impl Fn() -> F + Send + Sync + 'static, generation: Arc<AtomicU64>) -> Self
    where
        C: Into<ServerOrCluster>,
        F: Future<Output = RedisResult<C>> + Send + 'static,
    {
        let connector = Connector {
            open: Box::new(move || open().map(|opened| opened.map(Into::into)).boxed()),
            generation,
            home: Home::default(),
            logs_rejected_login: AtomicBool::new(false),
        };
        Self { connector: Arc::new(connector), state: Arc::default() }
    }

    /// Creates a connection to one server, which is opened on first use.
    pub(super) fn for_server(address: ConnectionInfo) -> Self {
        Self::new(move || open_server(address.clone()), Arc::default())
    }

    /// Returns a connection to the same server or cluster that opens its own links.
    pub(super) fn separate_connection(&self) -> Self {
        Self { connector: Arc::clone(&self.connector), state: Arc::default() }
    }

    /// Makes the connection log the first rejected login, for a store whose constructor cannot return that error.
    pub(super) fn enable_login_warning(&self) {
        self.connector.logs_rejected_login.store(true, SeqCst);
    }

    /// Connects if necessary, and returns whether the connection leads to a cluster.
    pub(super) async fn is_cluster(&self) -> RedisResult<bool> {
        let link = self.get_or_open_link().await?;
        Ok(link.is_cluster())
    }

    /// Sends a command to these nodes of a cluster, or to the only server.
    pub(super) async fn route(&self, command: Cmd, nodes: RoutingInfo) -> RedisResult<Value> {
        let reply = self.send(|driver| async move {
            match driver {
                ServerOrCluster::Server(mut server) => server.req_packed_command(&command).await,
                ServerOrCluster::Cluster(mut cluster) => cluster.route_command(command, nodes).await,
            }
        });
        with_timeout(COMMAND_TIMEOUT, reply).await
    }

    /// Runs `request` on the current link, and updates the link's health from the result.
    async fn send<T, F>(&self, request: impl FnOnce(ServerOrCluster) -> F) -> RedisResult<T>
    where
        F: Future<Output = RedisResult<T>>,
    {
        let link = self.get_or_open_link().await?;

        // The guard sends a `PING` only if this future is dropped during the `select`.
        let ping_on_drop = PingOnDrop { managed: self, link: &link };
        // The call ends with its reply, or earlier if its link falls silent and the call may be interrupted.
        let interruption = self.watch_for_silence(&link).map(Err);
        let (result, _) = select(pin!(request(link.connection.clone())), pin!(interruption)).await.factor_first();
        ping_on_drop.disarm();

        // If the primary has changed during the call, even a success cannot be trusted. The old primary may still
        // acknowledge a write, and then discard it when it becomes a replica.
        if !self.is_up_to_date(&link) {
            return Err(aborted("the primary is being replaced"));
        }
        match &result {
            Ok(_) => link.increment_reply_count(),
            Err(error) => self.handle_failed_call(&link, error),
        }
        result
    }

    /// Returns the current link, or waits for a new one if there is none or it is outdated.
    async fn get_or_open_link(&self) -> RedisResult<Arc<Link>> {
        loop {
            let attempt = {
                let mut state = self.lock_state();
                // The call to `home` registers this runtime, and returns true once a second one has called. The old
                // link and attempt depend on the first runtime, which may be blocked, so both are discarded.
                if !state.is_on_store_thread && self.connector.home.register_caller() {
                    *state = LinkState { is_on_store_thread: true, ..LinkState::default() };
                }
                if let Some(link) = &state.current
                    && self.is_up_to_date(link)
                {
                    return Ok(Arc::clone(link));
                }
                self.start_or_join_attempt(&mut state)
            };

            // The primary may change again while the link is being opened.
            let link = attempt.await?;
            if self.is_up_to_date(&link) {
                return Ok(link);
            }
        }
    }

    /// Returns whether the primary has stayed the same since `link` was opened.
    fn is_up_to_date(&self, link: &Link) -> bool {
        link.generation == self.connector.generation.load(SeqCst)
    }

    /// Runs beside a call, and replaces the call's link once that stops responding.
    ///
    /// With [`OnSilence::Interrupt`], this then returns the error for the call. Otherwise it never returns.
    async fn watch_for_silence(&self, link: &Arc<Link>) -> RedisError {
        let on_silence = OnSilence::current();
        loop {
            let earlier_replies = link.reply_count();
            sleep(SILENCE_LIMIT).await;
            if link.reply_count() != earlier_replies {
                continue;
            }

            let is_replaced = match self.start_replacing(link) {
                Some(attempt) => attempt.await.is_ok(),
                // Another call has already replaced the link.
                None => true,
            };
            // If the old link has replied while the new one was opened, the server was only slow, so keep waiting.
            let is_still_silent = link.reply_count() == earlier_replies;
            if is_replaced && is_still_silent && on_silence == OnSilence::Interrupt {
                return aborted("the connection stopped responding");
            }
        }
    }

    /// Stops using a link, or starts to replace it, after a call on it has failed with `error`.
    fn handle_failed_call(&self, link: &Arc<Link>, error: &RedisError) {
        if link.is_cluster() {
            // The link stays in use until its replacement is open, because the other nodes may still work.
            if error.is_io_error() || error.is_unrecoverable_error() {
                self.start_replacing(link);
            }
            return;
        }

        // An ordinary error of the server arrives as a reply, so this error concerns the connection.
        let mut state = self.lock_state();
        if state.current.as_ref().is_some_and(|current| Arc::ptr_eq(current, link)) {
            state.current = None;
        }
    }

    /// Returns the attempt to open a replacement for `link`, or `None` if it has already been replaced.
    fn start_replacing(&self, link: &Arc<Link>) -> Option<ConnectAttempt> {
        let mut state = self.lock_state();
        let is_replaced = state.current.as_ref().is_some_and(|current| !Arc::ptr_eq(current, link));
        if is_replaced {
            return None;
        }
        Some(self.start_or_join_attempt(&mut state))
    }

    /// Returns the attempt to open a link that is in progress, or else starts one.
    fn start_or_join_attempt(&self, state: &mut LinkState) -> ConnectAttempt {
        // `peek` is `None` while the attempt has no result. A task normally removes its own attempt from the state, but
        // not if it has panicked or its runtime has shut down. Such an attempt must not be joined again.
        if let Some(attempt) = &state.attempt
            && attempt.peek().is_none()
        {
            return attempt.clone();
        }

        let now = Instant::now();
        let start_at = state.next_attempt_at.map_or(now, |earliest| earliest.max(now));
        state.next_attempt_at = Some(start_at + RECONNECT_INTERVAL);

        let managed = self.clone();
        let was_on_store_thread = state.is_on_store_thread;
        let task = self.connector.home.spawn(async move {
            sleep_until(start_at).await;
            let result = with_timeout(CONNECT_TIMEOUT, managed.connector.open_link()).await;
            if let Err(error) = &result {
                managed.connector.log_if_login_rejected(error);
            }

            // If the store has moved to its thread meanwhile, the state was reset, and may hold a newer attempt or
            // link. This task must not overwrite those.
            let mut state = managed.lock_state();
            if state.is_on_store_thread == was_on_store_thread {
                state.attempt = None;
                if let Ok(link) = &result {
                    state.current = Some(Arc::clone(link));
                }
            }
            result
        });

        let result = task.map(|joined| joined.unwrap_or_else(|_| Err(aborted("connecting was interrupted"))));
        let attempt = result.boxed().shared();
        state.attempt = Some(attempt.clone());
        attempt
    }

    fn lock_state(&self) -> MutexGuard<'_, LinkState> {
        // A panic cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ManagedRedis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagedRedis").finish_non_exhaustive()
    }
}

impl Connector {
    /// Opens a link, and makes sure that a single server replies on it.
    async fn open_link(&self) -> RedisResult<Arc<Link>> {
        // Read first, so that a failover during the following awaits outdates the link.
        let generation = self.generation.load(SeqCst);

        let mut connection = (self.open)().await?;
        if let ServerOrCluster::Server(server) = &mut connection {
            // A pool may return a dead connection. A user without the `PING` privilege still gets a reply.
            let reply = server.req_packed_command(&redis::cmd("PING")).await?;
            check_usable(&reply)?;
            // An application's `open` may have left the driver's short timeout on. This module has its own timeouts.
            server.set_response_timeout(Duration::MAX);
        }

        let link =
            Link { connection, generation, reply_count: AtomicU64::new(0), has_pending_ping: AtomicBool::new(false) };
        Ok(Arc::new(link))
    }

    /// Logs a warning if `error` is the first rejected login since [`ManagedRedis::enable_login_warning`].
    fn log_if_login_rejected(&self, error: &RedisError) {
        let is_rejected =
            error.kind() == ErrorKind::AuthenticationFailed || matches!(error.code(), Some("NOAUTH" | "WRONGPASS"));
        if is_rejected && self.logs_rejected_login.swap(false, SeqCst) {
            tracing::warn!(
                target: "tower_idempotency",
                event = STORE_CONFIGURATION,
                "Redis has rejected the store's user or password. Until you correct that, guarded requests get 503, \
                 and with `OnOutage::Proceed` they all run unprotected"
            );
        }
    }
}

impl Link {
    fn is_cluster(&self) -> bool {
        matches!(self.connection, ServerOrCluster::Cluster(_))
    }

    fn reply_count(&self) -> u64 {
        self.reply_count.load(SeqCst)
    }

    /// Counts a reply as a sign of life, except in a cluster, where one node's reply says nothing about the others.
    fn increment_reply_count(&self) {
        if !self.is_cluster() {
            self.reply_count.fetch_add(1, SeqCst);
        }
    }
}

/// Sends a `PING` in place of a call that is dropped before its reply arrives.
///
/// Only a waiting call detects silence. If all callers gave up after 200 ms, for example, none would reach
/// [`SILENCE_LIMIT`], and a dead link would stay forever. The `PING` waits long enough, in its own task.
struct PingOnDrop<'a> {
    managed: &'a ManagedRedis,
    link: &'a Arc<Link>,
}

impl PingOnDrop<'_> {
    /// Discards the guard without sending a `PING`.
    fn disarm(self) {
        mem::forget(self);
    }
}

impl Drop for PingOnDrop<'_> {
    fn drop(&mut self) {
        // Spawning would panic outside of a runtime.
        if Handle::try_current().is_err() {
            return;
        }
        // One `PING` is enough for all dropped calls of a link.
        let was_pending = self.link.has_pending_ping.swap(true, SeqCst);
        if was_pending {
            return;
        }

        let mut managed = self.managed.clone();
        let link = Arc::clone(self.link);
        self.managed.connector.home.spawn(async move {
            let ping = redis::cmd("PING");
            let _ = OnSilence::Interrupt.scope(managed.req_packed_command(&ping)).await;
            link.has_pending_ping.store(false, SeqCst);
        });
    }
}

/// Fails if a reply shows that the connection must be replaced.
///
/// `READONLY` is reported as a lost connection, so that the store resends the call on a new one.
///
/// [`is_from_replica`] recognizes that error by the words "read only replica", so the message must keep them.
fn check_usable(reply: &Value) -> RedisResult<()> {
    match reply {
        Value::ServerError(error) if error.code() == "READONLY" => Err(aborted("the server is a read only replica")),
        Value::ServerError(error) if error.code() == "NOAUTH" => Err(error.clone().into()),
        _ => Ok(()),
    }
}

/// Returns whether a replica has rejected a write, also if [`check_usable`] has turned that into a lost connection.
pub(super) fn is_from_replica(error: &RedisError) -> bool {
    error.code() == Some("READONLY") || error.to_string().contains("read only replica")
}

/// Waits for `reply`, and fails with an I/O error of the kind `TimedOut` after `limit`.
// An `async fn` would hold `reply` twice, which makes each command allocate and copy twice as much.
pub(super) fn with_timeout<T>(
    limit: Duration,
    reply: impl Future<Output = RedisResult<T>>,
) -> impl Future<Output = RedisResult<T>> {
    timeout(limit, reply).map(|result| match result {
        Ok(reply) => reply,
        Err(_elapsed) => Err(io::Error::new(io::ErrorKind::TimedOut, "Redis did not reply in time").into()),
    })
}

/// Returns an error that the store treats as a broken connection.
fn aborted(reason: &'static str) -> RedisError {
    io::Error::new(io::ErrorKind::ConnectionAborted, reason).into()
}
