//! Converts the database URLs of hosting providers into sqlx connect options, for PostgreSQL and MySQL.
//!
//! Such a URL is often written for another driver, like `jdbc:mysql://host/shop?user=me&useSSL=true`. sqlx ignores the
//! parameters that it does not know, so it might connect in plain text, and it logs their values. [`Address::read`]
//! therefore takes these steps:
//!
//! 1. It splits the URL into [`UrlParts`], and accepts other drivers' spellings of the scheme and of a Unix socket.
//! 2. [`Parameters`] sorts the query into what sqlx knows, credentials, and requests for TLS.
//! 3. sqlx parses a new URL that has only the parameters that it knows.
//! 4. The credentials and the TLS mode are set on the resulting options.
//!
//! [`UrlOptions`] covers the differences between the two databases. No error or warning here may quote a value from the
//! URL, because a malformed URL can have its password anywhere.

use std::str::FromStr;

use super::{
    is_unambiguous,
    parameters::{Context, InvalidQuery, Parameters, decode, normalize},
    tls::Tls,
};
use crate::store::{StoreError, sql::logging::mute};

/// The usual scheme of PostgreSQL's URLs.
const POSTGRES_SCHEME: &str = "postgres";

const ESCAPE_ADVICE: &str = "escape special characters in the password as %XX";

/// A parsed URL.
#[derive(Debug)]
pub struct Address<O> {
    /// The options for sqlx.
    pub options: O,
    /// Warnings about what sqlx does not support. They contain no values from the URL.
    pub warnings: Vec<String>,
}

/// The connect options of one database.
pub trait UrlOptions: FromStr {
    /// The accepted URL schemes, with the usual one first.
    const SCHEMES: &[&str];
    /// The parameters that sqlx understands, except those for certificates and the TLS mode.
    const PARAMETERS: &[&str];

    /// Sets the TLS mode to what `level` returns for the current mode.
    #[must_use]
    fn with_tls(self, level: impl FnOnce(Tls) -> Tls) -> Self;

    /// Returns the host, if sqlx connects over the network and may choose whether to use TLS.
    fn host_with_optional_tls(&self) -> Option<&str>;

    /// Sets `user` or `password`.
    #[must_use]
    fn with_credential(self, name: &str, value: &str) -> Self;
}

impl<O: UrlOptions> Address<O> {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid. The message quotes no part of the URL.
    pub fn read(url: &str) -> Result<Self, String> {
        let usual_scheme = O::SCHEMES[0];
        let mut url = UrlParts::split(url, O::SCHEMES)?;
        url.add_host_for_socket(usual_scheme);

        let context = Context {
            is_postgres: usual_scheme == POSTGRES_SCHEME,
            jdbc_scheme: url.jdbc_scheme.as_deref(),
            has_credentials: url.location.contains('@'),
            known_to_sqlx: O::PARAMETERS,
        };
        let Parameters { for_sqlx, credentials, tls, mut warnings, .. } = match Parameters::read(&url.query, &context) {
            Ok(parameters) => parameters,
            Err(InvalidQuery::WrongSeparator) => {
                return Err(unreadable(usual_scheme, "separate its parameters with &"));
            }
            Err(InvalidQuery::UnknownSslMode) => {
                return Err("the address of the database cannot be read, because its sslmode is unknown".to_owned());
            }
        };

        // sqlx's error may quote the URL, so it is replaced. While parsing, sqlx also logs malformed lines of the
        // password file `.pgpass`, so `mute` discards its log events.
        let url_for_sqlx = format!("{usual_scheme}://{}?{}", url.location, for_sqlx.join("&"));
        let Ok(mut options) = mute(|| url_for_sqlx.parse::<O>()) else {
            return Err(unreadable(usual_scheme, &format!("name one host, and {ESCAPE_ADVICE}")));
        };

        for credential in &credentials {
            options = options.with_credential(&credential.name, &credential.value);
        }
        let options = options.with_tls(|default_mode| {
            let mode = tls.mode(default_mode);
            if let Some(warning) = tls.warning(mode) {
                warnings.push(warning.to_owned());
            }
            mode
        });
        Ok(Self { options, warnings })
    }

    /// Parses a URL, and logs its warnings.
    pub(crate) fn options(url: &str) -> Result<O, StoreError> {
        let Self { options, warnings } = Self::read(url).map_err(StoreError::unavailable)?;
        for warning in warnings {
            tracing::warn!(target: "tower_idempotency", event = crate::observe::code::STORE_CONFIGURATION, "{warning}");
        }
        Ok(options)
    }
}

/// A URL, split as far as is needed before sqlx parses it.
struct UrlParts {
    /// The scheme after `jdbc:`, if the URL has that prefix.
    jdbc_scheme: Option<String>,
    /// Everything between `://` and `?`: the credentials, the host, the port and the database.
    location: String,
    query: String,
}

impl UrlParts {
    /// Splits a URL. Fails unless it has one of `schemes`, and its password ends where the user meant it to.
    fn split(url: &str, schemes: &[&str]) -> Result<Self, String> {
        let usual_scheme = schemes[0];
        // URL parsers ignore tabs and line breaks. They are removed here too, so the checks below see what sqlx will
        // see.
        let url = url.trim().replace(['\t', '\n', '\r'], "");
        let after_jdbc = url.strip_prefix("jdbc:");
        let (scheme, rest) = after_jdbc.unwrap_or(&url).split_once("://").unwrap_or_default();

        // SQLAlchemy appends the name of its driver, as in `postgresql+asyncpg`.
        let scheme = scheme.split('+').next().unwrap_or_default().to_ascii_lowercase();
        if !schemes.contains(&scheme.as_str()) {
            return Err(format!("the URL has to start with {usual_scheme}://"));
        }
        if rest.contains('#') || !is_unambiguous(&format!("{usual_scheme}://{rest}")) {
            return Err(unreadable(usual_scheme, ESCAPE_ADVICE));
        }

        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        Ok(Self {
            jdbc_scheme: after_jdbc.is_some().then_some(scheme),
            location: location.to_owned(),
            query: query.to_owned(),
        })
    }

    /// Rewrites a URL that names a user and a socket but no host, as those of Cloud SQL do. sqlx needs a host after a
    /// user, so this inserts `localhost`, over which the socket takes precedence:
    ///
    /// ```text
    /// me@/shop?unix_socket=/run/db   becomes   me@localhost/shop?socket=/run/db
    /// ```
    ///
    /// A URL without a socket stays invalid. Its host may be missing because of an unset variable, which must not lead
    /// to another database.
    fn add_host_for_socket(&mut self, usual_scheme: &str) {
        let Some((credentials, after_credentials)) = self.location.rsplit_once('@') else { return };
        let lacks_host = after_credentials.is_empty() || after_credentials.starts_with(['/', ':']);
        if !lacks_host {
            return;
        }

        let sqlx_name = if usual_scheme == POSTGRES_SCHEME { "host" } else { "socket" };
        for parameter in self.query.split('&') {
            let Some(socket) = socket_path(parameter, sqlx_name) else { continue };

            // Python's driver pg8000 names the socket's file, as in `/run/db/.s.PGSQL.5432`. sqlx expects the directory
            // and the port separately, so that value becomes `/run/db/&port=5432`.
            let socket = socket.replace(".s.PGSQL.", "&port=");
            self.query = self.query.replacen(parameter, &format!("{sqlx_name}={socket}"), 1);
            self.location = format!("{credentials}@localhost{after_credentials}");
            return;
        }
    }
}

/// Returns the value of a `name=value` pair if it is the path of a Unix socket. `sqlx_name` is sqlx's own name for that
/// parameter.
fn socket_path<'a>(parameter: &'a str, sqlx_name: &str) -> Option<&'a str> {
    let (name, value) = parameter.split_once('=')?;
    let may_name_socket =
        name == sqlx_name || matches!(normalize(name).as_str(), "unixsock" | "unixsocket" | "socketpath");
    let is_socket = may_name_socket && decode(value).starts_with('/');
    is_socket.then_some(value)
}

/// Returns the error for a malformed URL. It shows the expected form instead of the URL, which may contain a password.
fn unreadable(scheme: &str, advice: &str) -> String {
    format!(
        "the address of the database cannot be read; write {scheme}://USER:PASSWORD@HOST:PORT/DATABASE, and {advice}"
    )
}

#[cfg(feature = "postgres")]
impl UrlOptions for sqlx::postgres::PgConnectOptions {
    const SCHEMES: &[&str] = &[POSTGRES_SCHEME, "postgresql"];
    const PARAMETERS: &[&str] = &[
        "application_name",
        "dbname",
        "host",
        "hostaddr",
        "options",
        "password",
        "port",
        "statement-cache-capacity",
        "user",
    ];

    fn with_tls(self, level: impl FnOnce(Tls) -> Tls) -> Self {
        use sqlx::postgres::PgSslMode as Mode;

        // Even new options may have a mode other than sqlx's default, because sqlx reads `PGSSLMODE`.
        let current = match self.get_ssl_mode() {
            Mode::Disable | Mode::Allow => Tls::Off,
            Mode::Prefer => Tls::Preferred,
            Mode::Require => Tls::Required,
            Mode::VerifyCa => Tls::VerifyCa,
            Mode::VerifyFull => Tls::VerifyFull,
        };
        self.ssl_mode(match level(current) {
            Tls::Off => Mode::Disable,
            Tls::Preferred => Mode::Prefer,
            Tls::Required => Mode::Require,
            Tls::VerifyCa => Mode::VerifyCa,
            Tls::VerifyFull => Mode::VerifyFull,
        })
    }

    fn host_with_optional_tls(&self) -> Option<&str> {
        let is_tls_optional = matches!(self.get_ssl_mode(), sqlx::postgres::PgSslMode::Prefer);
        let uses_socket = self.get_socket().is_some() || self.get_host().starts_with('/');
        (is_tls_optional && !uses_socket).then_some(self.get_host())
    }

    fn with_credential(self, name: &str, value: &str) -> Self {
        if name == "user" { self.username(value) } else { self.password(value) }
    }
}

#[cfg(feature = "mysql")]
impl UrlOptions for sqlx::mysql::MySqlConnectOptions {
    const SCHEMES: &[&str] = &["mysql", "mariadb", "mysql2"];
    const PARAMETERS: &[&str] =
        &["charset", "collation", "socket", "statement-cache-capacity", "time-zone", "timezone", "tls-sni-servername"];

    fn with_tls(self, level: impl FnOnce(Tls) -> Tls) -> Self {
        use sqlx::mysql::MySqlSslMode as Mode;

        self.ssl_mode(match level(Tls::Preferred) {
            Tls::Off => Mode::Disabled,
            Tls::Preferred => Mode::Preferred,
            Tls::Required => Mode::Required,
            Tls::VerifyCa => Mode::VerifyCa,
            Tls::VerifyFull => Mode::VerifyIdentity,
        })
    }

    fn host_with_optional_tls(&self) -> Option<&str> {
        let is_tls_optional = matches!(self.get_ssl_mode(), sqlx::mysql::MySqlSslMode::Preferred);
        let uses_socket = self.get_socket().is_some();
        (is_tls_optional && !uses_socket).then_some(self.get_host())
    }

    fn with_credential(self, name: &str, value: &str) -> Self {
        // A JDBC URL has `password=` for an account without a password, but sqlx would log in with that empty password.
        if value.is_empty() {
            return self;
        }
        if name == "user" { self.username(value) } else { self.password(value) }
    }
}
