//! Connects to a MySQL, PostgreSQL or Redis server by its URL.
//!
//! The module `store` calls the `connect` function of the matching submodule. Most of the code turns a driver's error
//! into a message that tells the operator what to do. No message contains the password.

use std::time::Duration;

use tower_idempotency::store::url;

/// How long to wait for a server.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What MySQL and PostgreSQL have in common.
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod sql {
    use sqlx::{ConnectOptions, Connection, Database, Pool, pool::PoolOptions};

    use super::{TIMEOUT, url};
    use crate::output::print_error;

    /// One connection is for the command. The other is needed because a purge may wait for its connection to be closed.
    const MAX_CONNECTIONS: u32 = 2;

    pub(super) const TLS_ADVICE: &str = "To get TLS, build with the feature sqlx/tls-rustls-ring-native-roots";

    type OptionsOf<DB> = <<DB as Database>::Connection as Connection>::Options;

    /// Parses the URL of a database as the stores do, and prints the parser's warnings.
    pub(super) fn parse_url<O: url::UrlOptions>(text: &str) -> Result<O, String> {
        let address = url::Address::read(text)?;
        for warning in address.warnings {
            print_error(format_args!("warning: {warning}"));
        }
        Ok(address.options)
    }

    /// Opens a pool after a test connection has succeeded.
    ///
    /// `server` names the server in messages. `explain_rejection` returns the message for an error that is specific to
    /// the database, and `None` for any other error.
    pub(super) async fn open_pool<DB: Database>(
        options: &OptionsOf<DB>,
        server: &str,
        explain_rejection: impl Fn(&sqlx::Error) -> Option<String>,
    ) -> Result<Pool<DB>, String>
    where
        OptionsOf<DB>: url::UrlOptions,
    {
        // The pool would retry until its timeout, and then report only the timeout instead of the cause.
        let connection = match tokio::time::timeout(TIMEOUT, options.connect()).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => return Err(explain_rejection(&error).unwrap_or_else(|| explain_error(&error, server))),
            Err(_elapsed) => return Err(format!("{server} did not respond within {} s", TIMEOUT.as_secs())),
        };
        let _ = connection.close().await;

        if let Some(warning) = url::plain_text_warning(options).await {
            print_error(format_args!("warning: {warning}"));
        }

        // Statements can contain keys and responses.
        let options = options.clone().disable_statement_logging();
        Ok(PoolOptions::new().max_connections(MAX_CONNECTIONS).acquire_timeout(TIMEOUT).connect_lazy_with(options))
    }

    /// Returns the message for a connection error that any database can have.
    fn explain_error(error: &sqlx::Error, server: &str) -> String {
        match error {
            sqlx::Error::Database(_) => format!("{server} rejected the connection: {error}"),
            sqlx::Error::Tls(_) => format!("cannot use TLS with {server}: {error}. {TLS_ADVICE}"),
            sqlx::Error::Configuration(_) => format!("cannot connect to {server}: {error}"),
            _ => match url::certificate_advice(error) {
                Some(advice) => format!("cannot use TLS with {server}: {error}. {advice}"),
                None => format!("cannot reach {server}: {error}; is it running?"),
            },
        }
    }
}

#[cfg(feature = "mysql")]
pub(crate) mod mysql {
    use sqlx::{
        MySqlPool,
        mysql::{MySqlConnectOptions, MySqlDatabaseError},
    };

    use super::sql::{self, TLS_ADVICE};
    use crate::quote;

    // MySQL's error numbers.
    const ACCESS_DENIED: u16 = 1045;
    const UNKNOWN_DATABASE: u16 = 1049;
    const SECURE_TRANSPORT_REQUIRED: u16 = 3159;

    /// Opens a pool of connections to a MySQL server.
    pub(crate) async fn connect(url: &str) -> Result<MySqlPool, String> {
        let options: MySqlConnectOptions = sql::parse_url(url)?;
        let database = options.get_database().unwrap_or_default();
        if database.is_empty() {
            return Err("the URL has no database name; write mysql://USER:PASSWORD@HOST:PORT/DATABASE".to_owned());
        }

        let user = options.get_username();
        let server = match options.get_socket() {
            Some(socket) => format!("MySQL at the socket {}", socket.display()),
            None => format!("MySQL at {}:{}", options.get_host(), options.get_port()),
        };
        sql::open_pool(&options, &server, |error| explain_rejection(error, &server, user, database)).await
    }

    /// Returns the message for a login that the server has rejected for a known reason.
    fn explain_rejection(error: &sqlx::Error, server: &str, user: &str, database: &str) -> Option<String> {
        let error = error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?;
        // The suggested statement does not quote the name, so it is offered only for a plain one.
        let is_plain_identifier = database.chars().all(|character| character.is_alphanumeric() || character == '_');

        match error.number() {
            ACCESS_DENIED => Some(format!("{server} rejected the password of the user {user}, or requires TLS")),
            SECURE_TRANSPORT_REQUIRED => Some(format!("{server} requires TLS. {TLS_ADVICE}")),
            UNKNOWN_DATABASE if is_plain_identifier => {
                Some(format!("{server} has no database {database}; create it with `create database {database}`"))
            }
            UNKNOWN_DATABASE => Some(format!("{server} has no database {}", quote::word(database))),
            _ => None,
        }
    }
}

#[cfg(feature = "postgres")]
pub(crate) mod postgres {
    use sqlx::{PgPool, postgres::PgConnectOptions};

    use super::sql::{self, TLS_ADVICE};
    use crate::quote;

    // PostgreSQL's SQLSTATE codes.
    const INVALID_AUTHORIZATION: &str = "28000";
    const INVALID_PASSWORD: &str = "28P01";
    const UNKNOWN_DATABASE: &str = "3D000";

    /// Opens a pool of connections to a PostgreSQL server.
    pub(crate) async fn connect(url: &str) -> Result<PgPool, String> {
        let options: PgConnectOptions = sql::parse_url(url)?;
        let user = options.get_username();
        // PostgreSQL's default database has the name of the user.
        let database = options.get_database().unwrap_or(user);
        let server = match options.get_socket() {
            Some(folder) => format!("PostgreSQL at the socket in {}", folder.display()),
            None => format!("PostgreSQL at {}:{}", options.get_host(), options.get_port()),
        };
        sql::open_pool(&options, &server, |error| explain_rejection(error, &server, user, database)).await
    }

    /// Returns the message for a login that the server has rejected for a known reason.
    fn explain_rejection(error: &sqlx::Error, server: &str, user: &str, database: &str) -> Option<String> {
        let code = error.as_database_error()?.code()?;
        let message = error.to_string();
        let lacks_tls = message.contains("no encryption") || message.contains("SSL off");

        match &*code {
            INVALID_PASSWORD => Some(format!("{server} rejected the password of the user {user}")),
            INVALID_AUTHORIZATION if lacks_tls => {
                Some(format!("{server} rejected the user {user} without TLS: {error}. {TLS_ADVICE}"))
            }
            INVALID_AUTHORIZATION => Some(format!("{server} rejected the user {user}: {error}")),
            UNKNOWN_DATABASE => {
                let database = quote::word(database);
                Some(format!("{server} has no database {database}; create it with `createdb {database}`"))
            }
            _ => None,
        }
    }
}

#[cfg(feature = "redis")]
pub(crate) mod redis {
    use std::error::Error;

    use redis::{ConnectionInfo, IntoConnectionInfo, RedisError, cluster::ClusterClient, io::tcp::TcpSettings};
    use tower_idempotency::{ManagedRedis, RedisStore, store::StoreError};

    use super::{TIMEOUT, url::is_unambiguous};

    const MALFORMED_URL: &str = "the Redis URL is invalid; write redis://USER:PASSWORD@HOST:PORT, and escape \
        special characters in the password as %XX";

    const NO_TLS: &str = "this build has no TLS for Redis; build with the feature redis/tokio-native-tls-comp";

    /// Connects to a Redis server or cluster.
    ///
    /// Unlike a service, the CLI accepts a server that may evict keys, because it runs no requests.
    pub(crate) async fn connect(url: &str) -> Result<RedisStore<ManagedRedis>, String> {
        let (scheme, address) = url.split_once(':').ok_or(MALFORMED_URL)?;
        let scheme = scheme.to_ascii_lowercase();
        let address = address.trim_start_matches("//");

        match scheme.strip_suffix("+cluster") {
            Some(node_scheme) => connect_cluster(node_scheme, address).await,
            None => connect_server(&scheme, address).await,
        }
    }

    async fn connect_server(scheme: &str, address: &str) -> Result<RedisStore<ManagedRedis>, String> {
        let server = parse_node(scheme, address)?;
        let name = format!("Redis at {}", server.addr());
        RedisStore::connect(server).allow_eviction().await.map_err(|error| explain_error(&error, &name, scheme))
    }

    /// Connects to a cluster whose address has the form `USER:PASSWORD@HOST:PORT,HOST:PORT`.
    async fn connect_cluster(scheme: &str, address: &str) -> Result<RedisStore<ManagedRedis>, String> {
        // The credentials come before the first host, and apply to all nodes.
        let hosts_start = address.rfind('@').map_or(0, |at| at + 1);
        let (credentials, hosts) = address.split_at(hosts_start);
        let mut nodes = Vec::new();
        for host in hosts.split(',') {
            nodes.push(parse_node(scheme, &format!("{credentials}{host}"))?);
        }

        let name = format!("the Redis cluster at {}", nodes[0].addr());
        let client = ClusterClient::builder(nodes)
            // With Nagle's algorithm, a call would wait until the call before it was acknowledged.
            .tcp_settings(TcpSettings::default().set_nodelay(true))
            .connection_timeout(TIMEOUT / 2)
            .build()
            .map_err(|error| format!("cannot use {name}: {error}"))?;
        RedisStore::connect_cluster(client).allow_eviction().await.map_err(|error| explain_error(&error, &name, scheme))
    }

    /// Parses the address of one server. The driver's errors are dropped, because they may quote the password.
    fn parse_node(scheme: &str, address: &str) -> Result<ConnectionInfo, &'static str> {
        // The driver parses a scheme with TLS only if it was built with TLS.
        format!("{scheme}://host").into_connection_info().map_err(|_| NO_TLS)?;

        // In an ambiguous URL, the driver would take a part of the password for the host, which messages print.
        let url = format!("{scheme}://{address}");
        if !is_unambiguous(&url) {
            return Err(MALFORMED_URL);
        }
        url.as_str().into_connection_info().map_err(|_| MALFORMED_URL)
    }

    /// Returns the message for a connection that has failed.
    fn explain_error(error: &StoreError, server: &str, scheme: &str) -> String {
        let Some(cause) = error.source().and_then(|cause| cause.downcast_ref::<RedisError>()) else {
            return format!("cannot use {server}: {error}");
        };
        if !cause.is_io_error() {
            return format!("{server} rejected the connection: {cause}");
        }

        // A server that expects TLS accepts the connection, and then ends it or does not reply.
        let may_need_tls = matches!(scheme, "redis" | "valkey") && !cause.is_connection_refusal();
        if may_need_tls {
            format!("cannot reach {server}: {cause}; is it running? If it needs TLS, use {scheme}s://")
        } else {
            format!("cannot reach {server}: {cause}; is it running?")
        }
    }
}
