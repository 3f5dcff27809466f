//! Connects to a store by its URL. Errors say what to do and contain no password.

use std::time::Duration;

use tower_idempotency::store::url;

/// How long to wait for a server.
const TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(any(feature = "mysql", feature = "postgres"))]
const SQL_TLS: &str = "To get TLS, build with the feature sqlx/tls-rustls-ring-native-roots";

/// The options of a connection to a database.
#[cfg(any(feature = "mysql", feature = "postgres"))]
type Options<DB> = <<DB as sqlx::Database>::Connection as sqlx::Connection>::Options;

/// Parses the URL of a database as the stores do, and prints its warnings.
#[cfg(any(feature = "mysql", feature = "postgres"))]
fn read<O: url::UrlOptions>(address: &str) -> Result<O, String> {
    let address = url::Address::read(address)?;
    for warning in address.warnings {
        crate::output::print_error(format_args!("warning: {warning}"));
    }
    Ok(address.options)
}

/// Opens a pool after a first connection has succeeded. `refusal` explains some errors of the server.
#[cfg(any(feature = "mysql", feature = "postgres"))]
async fn pool<DB: sqlx::Database>(
    options: Options<DB>,
    max_connections: u32,
    server: &str,
    refusal: impl Fn(&sqlx::Error) -> Option<String>,
) -> Result<sqlx::Pool<DB>, String>
where
    Options<DB>: url::UrlOptions,
{
    use sqlx::{ConnectOptions, Connection};

    // The pool would retry until its timeout, and then report only the timeout.
    match tokio::time::timeout(TIMEOUT, options.connect()).await {
        Ok(Ok(connection)) => drop(connection.close().await),
        Ok(Err(error)) => {
            return Err(refusal(&error).unwrap_or_else(|| match error {
                sqlx::Error::Database(_) => format!("{server} rejected the connection: {error}"),
                sqlx::Error::Tls(_) => format!("cannot use TLS with {server}: {error}. {SQL_TLS}"),
                sqlx::Error::Configuration(_) => format!("cannot connect to {server}: {error}"),
                error => match url::certificate_advice(&error) {
                    Some(advice) => format!("cannot use TLS with {server}: {error}. {advice}"),
                    None => format!("cannot reach {server}: {error}; is it running?"),
                },
            }));
        }
        Err(_) => return Err(format!("{server} did not respond within {} s", TIMEOUT.as_secs())),
    }
    if let Some(warning) = url::plain_text_warning(&options).await {
        crate::output::print_error(format_args!("warning: {warning}"));
    }
    // Statements can contain keys and responses.
    let options = options.disable_statement_logging();
    let pool = sqlx::pool::PoolOptions::new().max_connections(max_connections).acquire_timeout(TIMEOUT);
    Ok(pool.connect_lazy_with(options))
}

#[cfg(feature = "mysql")]
pub(crate) mod mysql {
    use sqlx::{
        MySqlPool,
        mysql::{MySqlConnectOptions, MySqlDatabaseError},
    };

    const ACCESS_DENIED: u16 = 1045;
    const UNKNOWN_DATABASE: u16 = 1049;
    const SECURE_TRANSPORT_REQUIRED: u16 = 3159;

    /// Opens a pool. Errors contain no password.
    pub(crate) async fn connect(url: &str, max_connections: u32) -> Result<MySqlPool, String> {
        let options: MySqlConnectOptions = super::read(url)?;
        let Some(database) = options.get_database().filter(|name| !name.is_empty()).map(str::to_owned) else {
            return Err("the URL has no database name; write mysql://USER:PASSWORD@HOST:PORT/DATABASE".to_owned());
        };
        let server = match options.get_socket() {
            Some(socket) => format!("MySQL at the socket {}", socket.display()),
            None => format!("MySQL at {}:{}", options.get_host(), options.get_port()),
        };
        let user = options.get_username().to_owned();
        let refusal =
            |error: &sqlx::Error| match error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?.number() {
                ACCESS_DENIED => Some(format!("{server} rejected the password of the user {user}, or requires TLS")),
                SECURE_TRANSPORT_REQUIRED => Some(format!("{server} requires TLS. {}", super::SQL_TLS)),
                UNKNOWN_DATABASE if !database.chars().all(|it| it.is_alphanumeric() || it == '_') => {
                    Some(format!("{server} has no database {}", crate::quote::word(&database)))
                }
                UNKNOWN_DATABASE => {
                    Some(format!("{server} has no database {database}; create it with `create database {database}`"))
                }
                _ => None,
            };
        super::pool(options, max_connections, &server, refusal).await
    }
}

#[cfg(feature = "postgres")]
pub(crate) mod postgres {
    use sqlx::{PgPool, postgres::PgConnectOptions};

    /// Opens a pool. Errors contain no password.
    pub(crate) async fn connect(url: &str, max_connections: u32) -> Result<PgPool, String> {
        let options: PgConnectOptions = super::read(url)?;
        let server = match options.get_socket() {
            Some(folder) => format!("PostgreSQL at the socket in {}", folder.display()),
            None => format!("PostgreSQL at {}:{}", options.get_host(), options.get_port()),
        };
        let user = options.get_username().to_owned();
        let database = crate::quote::word(options.get_database().unwrap_or(&user));
        let refusal = |error: &sqlx::Error| match &*error.as_database_error()?.code()? {
            "28P01" => Some(format!("{server} rejected the password of the user {user}")),
            "28000" if ["no encryption", "SSL off"].iter().any(|words| error.to_string().contains(words)) => {
                Some(format!("{server} rejected the user {user} without TLS: {error}. {}", super::SQL_TLS))
            }
            "28000" => Some(format!("{server} rejected the user {user}: {error}")),
            "3D000" => Some(format!("{server} has no database {database}; create it with `createdb {database}`")),
            _ => None,
        };
        super::pool(options, max_connections, &server, refusal).await
    }
}

#[cfg(feature = "redis")]
pub(crate) mod redis {
    use std::error::Error;

    use redis::{ConnectionInfo, IntoConnectionInfo, RedisError, cluster::ClusterClient, io::tcp::TcpSettings};
    use tower_idempotency::{ManagedRedis, RedisStore, store::StoreError};

    const MALFORMED: &str = "the Redis URL is invalid; write redis://USER:PASSWORD@HOST:PORT, and escape \
        special characters in the password as %XX";

    const NO_TLS: &str = "this build has no TLS for Redis; build with the feature redis/tokio-native-tls-comp";

    /// Connects to a server or a cluster, even one that evicts, because the CLI runs no requests. Errors contain no
    /// password.
    pub(crate) async fn connect(url: &str) -> Result<RedisStore<ManagedRedis>, String> {
        let (scheme, address) = url.split_once(':').ok_or(MALFORMED)?;
        let scheme = scheme.to_ascii_lowercase();
        let address = address.trim_start_matches("//");
        let Some(scheme) = scheme.strip_suffix("+cluster") else {
            let server = parse(&scheme, address)?;
            let name = format!("Redis at {}", server.addr());
            return RedisStore::connect(server).allow_eviction().await.map_err(|error| explain(&name, &scheme, &error));
        };
        // The credentials come before the first node.
        let (credentials, nodes) = address.split_at(address.rfind('@').map_or(0, |at| at + 1));
        let nodes: Vec<_> =
            nodes.split(',').map(|node| parse(scheme, &format!("{credentials}{node}"))).collect::<Result<_, _>>()?;
        let name = format!("the Redis cluster at {}", nodes[0].addr());
        let tcp = TcpSettings::default().set_nodelay(true);
        let client = ClusterClient::builder(nodes).tcp_settings(tcp).connection_timeout(super::TIMEOUT / 2).build();
        let client = client.map_err(|error| format!("cannot use {name}: {error}"))?;
        RedisStore::connect_cluster(client).allow_eviction().await.map_err(|error| explain(&name, scheme, &error))
    }

    /// The driver's error is dropped, because it may quote the URL.
    fn parse(scheme: &str, address: &str) -> Result<ConnectionInfo, &'static str> {
        // The driver parses a scheme with TLS only if it was built with TLS.
        format!("{scheme}://host").into_connection_info().map_err(|_| NO_TLS)?;
        let url = format!("{scheme}://{address}");
        url.as_str().into_connection_info().ok().filter(|_| super::url::is_unambiguous(&url)).ok_or(MALFORMED)
    }

    fn explain(server: &str, scheme: &str, error: &StoreError) -> String {
        match error.source().and_then(|cause| cause.downcast_ref::<RedisError>()) {
            // A server that expects TLS ends the connection, or does not reply.
            Some(error)
                if error.is_io_error() && !error.is_connection_refusal() && ["redis", "valkey"].contains(&scheme) =>
            {
                format!("cannot reach {server}: {error}; is it running? If it needs TLS, use {scheme}s://")
            }
            Some(error) if error.is_io_error() => format!("cannot reach {server}: {error}; is it running?"),
            Some(error) => format!("{server} rejected the connection: {error}"),
            None => format!("cannot use {server}: {error}"),
        }
    }
}
