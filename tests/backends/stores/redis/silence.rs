//! When a store replaces a connection whose replies are slow. The server is a mock, so that time can be paused.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisError, aio::MultiplexedConnection};
use support::calls::id;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex},
    runtime::Builder,
    time::sleep,
};
use tower_idempotency::{ManagedRedis, RedisStore, Store};

const CONNECT_TIME: Duration = Duration::from_millis(300);

/// A server without records. On its first connection, a lookup takes as many milliseconds as its key says.
#[derive(Default)]
struct SlowServer {
    connections: AtomicUsize,
    pings: AtomicUsize,
    /// The keys of the lookups that have arrived on later connections.
    resent: Mutex<Vec<u64>>,
}

impl SlowServer {
    async fn store(self: &Arc<Self>) -> RedisStore<ManagedRedis> {
        let server = Arc::clone(self);
        RedisStore::connect_with(move || Arc::clone(&server).connect()).allow_eviction().await.unwrap()
    }

    async fn connect(self: Arc<Self>) -> Result<MultiplexedConnection, RedisError> {
        let is_first = self.connections.fetch_add(1, SeqCst) == 0;
        sleep(CONNECT_TIME).await;
        let (client, server) = duplex(1 << 16);
        tokio::spawn(self.serve(BufReader::new(server), is_first));
        let info = RedisConnectionInfo::default();
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&info, client, AsyncConnectionConfig::new()).await?;
        tokio::spawn(driver);
        Ok(connection)
    }

    async fn serve(self: Arc<Self>, mut stream: BufReader<DuplexStream>, is_first: bool) -> io::Result<()> {
        loop {
            let mut last_argument = Vec::new();
            for _ in 0..read_length(&mut stream).await? {
                last_argument = vec![0; read_length(&mut stream).await? + 2];
                stream.read_exact(&mut last_argument).await?;
            }
            self.pings.fetch_add(usize::from(last_argument == b"PING\r\n"), SeqCst);
            let key = str::from_utf8(&last_argument).unwrap().trim_end().strip_prefix("idempotency:tenant:");
            match key.map(|key| key.parse().unwrap()) {
                Some(millis) if is_first => sleep(Duration::from_millis(millis)).await,
                Some(millis) => self.resent.lock().unwrap().push(millis),
                None => {}
            }
            stream.write_all(if key.is_some() { b"$-1\r\n" } else { b"+OK\r\n" }).await?;
        }
    }
}

/// Reads the header of an array or a string.
async fn read_length(stream: &mut BufReader<DuplexStream>) -> io::Result<usize> {
    stream.read_u8().await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    line.trim_end().parse().map_err(io::Error::other)
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_replaced_after_500_ms_without_a_reply_and_keeps_its_calls_if_it_replies_meanwhile() {
    for (lookups, connections, resent) in [
        (&[490][..], 1, &[][..]),
        (&[510], 2, &[]),
        // The last lookup waits for more than a second, but replies keep arriving.
        (&[400, 400, 400], 1, &[]),
        // The first reply arrives while the new connection is being opened.
        (&[600, 400], 2, &[]),
        (&[900], 2, &[900]),
    ] {
        let server = Arc::<SlowServer>::default();
        let store = server.store().await;
        join_all(lookups.iter().map(async |key| assert_eq!(store.lookup(&id(&key.to_string())).await.unwrap(), None)))
            .await;
        assert_eq!(server.connections.load(SeqCst), connections, "{lookups:?}");
        assert_eq!(*server.resent.lock().unwrap(), resent, "{lookups:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_dropped_together_leave_one_ping_in_their_place() {
    let server = Arc::<SlowServer>::default();
    let store = server.store().await;
    for _ in 0..2 {
        server.pings.store(0, SeqCst);
        (0..10).for_each(|_| assert!(store.lookup(&id("1")).now_or_never().is_none()));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(server.pings.load(SeqCst), 1);
    }
}

#[test]
fn a_call_that_waits_for_its_reply_can_be_dropped_outside_of_a_runtime() {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let store = runtime.block_on(Arc::<SlowServer>::default().store());
    let id = id("100");
    let mut lookup = store.lookup(&id);
    assert!(runtime.block_on(async { (&mut lookup).now_or_never().is_none() }));
    drop(lookup);
    assert_eq!(runtime.block_on(store.lookup(&id)).unwrap(), None);
}
