//! With the default options, a quorum queue of RabbitMQ loses no message when its consumer is killed.

#[path = "../../support/servers.rs"]
#[allow(dead_code, reason = "the other tests use the rest")]
mod servers;

use std::{env, fs, future::pending, io, path::Path, process::Stdio, thread, time::Duration};

use amqprs::{
    BasicProperties, FieldTable, FieldValue,
    channel::{
        BasicAckArguments, BasicConsumeArguments, BasicPublishArguments, BasicQosArguments, BasicRejectArguments,
        Channel, QueueDeclareArguments,
    },
    connection::{Connection, OpenConnectionArguments},
};
use anyhow::{Context, Result};
use sqlx::SqlitePool;
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};
use tower_idempotency::{Attempt, Once, OnceError, SqliteStore, SqliteTransaction};

use crate::servers::{PATIENCE, Program, free_port, in_path};

const ORDERS: u32 = 200;
const PREFETCH: u16 = 16;

/// Starts a broker with a port mapper of its own. All three ports are on loopback.
const SERVER: &str = r#"
server=$1
export HOME="$dir" ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT=$2 RABBITMQ_DIST_PORT=$3
export RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=$port
export RABBITMQ_CONF_ENV_FILE="$dir/env" RABBITMQ_CONFIG_FILE="$dir/rabbitmq" RABBITMQ_PID_FILE="$dir/server.pid"
export RABBITMQ_ADVANCED_CONFIG_FILE="$dir/advanced.config" RABBITMQ_ENABLED_PLUGINS_FILE="$dir/plugins"
export RABBITMQ_MNESIA_BASE="$dir/data" RABBITMQ_LOG_BASE="$dir" RABBITMQ_LOGS=-
export ERL_FLAGS='+sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}'
create() {
    cd "$dir" || return
    epmd </dev/null >epmd.log 2>&1 &
    mapper=$!
    as "$server" </dev/null >server.log 2>&1 &
    wait_for server.log 'Server startup complete' 'BOOT FAILED'
}
stop() {
    kill_by "$dir/server.pid"
    kill "$mapper"
}
"#;

#[tokio::test]
async fn a_killed_consumer_loses_no_message_to_the_delivery_limit() -> Result<()> {
    // The program in Debian's `PATH` is a wrapper for the broker of the system.
    let server = Path::new("/usr/lib/rabbitmq/bin/rabbitmq-server").canonicalize().ok();
    let server = server.or_else(|| in_path("rabbitmq-server")).context("install rabbitmq-server")?;
    let arguments = vec![server.into(), free_port().to_string().into(), free_port().to_string().into()];
    let (_server, port) = Program { name: "rabbitmq", script: SERVER, arguments }.start();
    let (_connection, channel) = connect(port).await?;
    fill_queue(&channel).await?;

    let file = env::temp_dir().join(format!("recipes-rabbitmq-{}.db", uuid::Uuid::new_v4()));
    let pool = SqlitePool::connect_with(SqliteStore::options(&file)).await?;
    SqliteStore::new(pool.clone()).migrate().await?;
    sqlx::raw_sql("create table charges (key text primary key); create table bookings (number text, attempt integer)")
        .execute(&pool)
        .await?;
    let count = async |query: &'static str| sqlx::query_scalar::<_, u32>(query).fetch_one(&pool).await;

    let mut first = start_consumer(port, &file, true)?;
    until(async || Ok(count("select count(*) from charges").await? == u32::from(PREFETCH))).await?;
    first.kill().await?; // SIGKILL
    let mut second = start_consumer(port, &file, false)?;
    until(async || Ok(count("select count(*) from bookings").await? + dropped(&channel).await? >= ORDERS)).await?;
    second.kill().await?;

    assert_eq!(dropped(&channel).await?, 0, "messages that the queue dropped");
    assert_eq!(count("select count(*) from charges").await?, ORDERS);
    assert_eq!(count("select count(*) from bookings").await?, ORDERS);
    assert_eq!(count("select count(distinct number) from bookings").await?, ORDERS);
    assert!(count("select count(*) from bookings where attempt > 1").await? >= u32::from(PREFETCH));
    pool.close().await;
    Ok(fs::remove_file(file)?)
}

#[tokio::test]
#[ignore = "the process that the other test starts"]
async fn consumer() -> Result<()> {
    // Its input closes when the test ends, even if the test is killed.
    thread::spawn(|| {
        let _ = io::read_to_string(io::stdin());
        std::process::exit(1)
    });
    let pool = SqlitePool::connect_with(SqliteStore::options(env::var("CONSUMER_DATABASE")?)).await?;
    let once = Once::transactional(SqliteStore::new(pool.clone()));
    let (_connection, channel) = connect(env::var("CONSUMER_PORT")?.parse()?).await?;
    channel.basic_qos(BasicQosArguments::new(0, PREFETCH, false)).await?;
    let (_, mut messages) = channel.basic_consume_rx(BasicConsumeArguments::new("orders", "")).await?;
    while let Some(message) = messages.recv().await {
        let tag = message.deliver.context("no tag")?.delivery_tag();
        let number = String::from_utf8(message.content.context("no body")?)?;
        let (pool, channel) = (pool.clone(), channel.clone());
        let booked = once.key("orders/booking", number).run(move |attempt| book(pool, attempt));
        tokio::spawn(async move {
            let retry_after = match booked.await {
                Ok(_) => return channel.basic_ack(BasicAckArguments::new(tag, false)).await,
                Err(OnceError::Failed(_)) => Some(1),
                Err(OnceError::Refused(reason)) => reason.retry_after(),
                Err(OnceError::Unreadable { .. }) => None,
            };
            sleep(Duration::from_secs(retry_after.unwrap_or_default())).await;
            channel.basic_reject(BasicRejectArguments::new(tag, retry_after.is_some())).await
        });
    }
    Ok(())
}

async fn book(gateway: SqlitePool, attempt: Attempt) -> Result<()> {
    let charge = async move |key: String| {
        sqlx::query("insert or ignore into charges values (?)").bind(key).execute(&gateway).await.map(drop)
    };
    attempt.step("charge", charge).await?;
    if env::var("CONSUMER_HANGS")?.parse()? {
        pending::<()>().await;
    }
    let mut transaction = attempt.transaction::<SqliteTransaction>()?.start().await?;
    let insert = sqlx::query("insert into bookings values (?, ?)").bind(attempt.key().as_str()).bind(attempt.number());
    insert.execute(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(())
}

fn start_consumer(port: u16, database: &Path, hangs: bool) -> io::Result<Child> {
    Command::new(env::current_exe()?)
        .args(["--ignored", "--exact", "consumer", "--nocapture"])
        .env("CONSUMER_PORT", port.to_string())
        .env("CONSUMER_DATABASE", database)
        .env("CONSUMER_HANGS", hangs.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
}

async fn connect(port: u16) -> Result<(Connection, Channel)> {
    let connection = Connection::open(&OpenConnectionArguments::new("127.0.0.1", port, "guest", "guest")).await?;
    let channel = connection.open_channel(None).await?;
    Ok((connection, channel))
}

async fn fill_queue(channel: &Channel) -> Result<()> {
    let mut options = FieldTable::new();
    for (name, value) in [
        ("x-queue-type", "quorum".into()),
        // The default since RabbitMQ 4.0.
        ("x-delivery-limit", FieldValue::I(20)),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", "dropped".into()),
    ] {
        options.insert(name.try_into()?, value);
    }
    dropped(channel).await?;
    channel.queue_declare(QueueDeclareArguments::durable_client_named("orders").arguments(options).finish()).await?;
    for number in 0..ORDERS {
        let queue = BasicPublishArguments::new("", "orders");
        channel.basic_publish(BasicProperties::default(), number.to_string().into(), queue).await?;
    }
    Ok(())
}

/// Declares the dead-letter queue, and returns its length.
async fn dropped(channel: &Channel) -> Result<u32> {
    let declared = channel.queue_declare(QueueDeclareArguments::durable_client_named("dropped")).await?;
    Ok(declared.context("no reply")?.1)
}

async fn until(condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let met = async {
        while !condition().await? {
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    };
    timeout(PATIENCE, met).await?
}
