//! Converts the database URLs of hosting providers into sqlx connect options.
//!
//! sqlx ignores the parameters that it does not know, including those that request TLS, and logs their values. So this
//! module passes on only the parameters that sqlx knows.

use std::{env, str::FromStr};

use percent_encoding::percent_decode_str;

use super::{
    is_unambiguous,
    tls::{Demands, Tls},
};
use crate::store::{StoreError, sql::logging::mute};

const ESCAPE: &str = "escape special characters in the password as %XX";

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
        let usual = O::SCHEMES[0];
        let unreadable = |why: &str| {
            format!(
                "the address of the database cannot be read; write {usual}://USER:PASSWORD@HOST:PORT/DATABASE, and {why}"
            )
        };
        let url = url.trim().replace(['\t', '\n', '\r'], "");
        let (scheme, rest) = url.strip_prefix("jdbc:").unwrap_or(&url).split_once("://").unwrap_or_default();
        // SQLAlchemy appends the name of its driver.
        let scheme = scheme.split('+').next().unwrap_or_default().to_ascii_lowercase();
        if !O::SCHEMES.contains(&&*scheme) {
            return Err(format!("the URL has to start with {usual}://"));
        }
        if rest.contains('#') || !is_unambiguous(&format!("{usual}://{rest}")) {
            return Err(unreadable(ESCAPE));
        }
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (place, query) = with_host(usual, place, query).unwrap_or_else(|| (place.to_owned(), query.to_owned()));
        let pairs: Vec<_> = query
            .split('&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .collect();
        let has_key = pairs.iter().any(|(name, _)| plain(name) == "sslkey")
            || usual == "postgres" && env::var_os("PGSSLKEY").is_some();
        let mut demands = Demands::new(url.starts_with("jdbc:").then_some(&*scheme));
        demands.has_ca = usual == "postgres" && env::var_os("PGSSLROOTCERT").is_some();
        let mut kept = Vec::new();
        let mut warnings = Vec::new();
        let mut credentials = Vec::new();
        let mut follows_password = false;
        for (name, value) in pairs {
            let word = plain(name);
            let exact = decoded(name);
            let is_password = word.contains("password") || word == "pwd";
            let hides_tls = |(_, tail): (&str, &str)| ["ssl", "tls"].iter().any(|word| plain(tail).contains(word));
            if !is_password && value.split_once(['?', ';']).is_some_and(hides_tls) {
                return Err(unreadable("separate its parameters with &"));
            }
            let lack = match (demands.add(&word, &plain(value)), &*word) {
                (Err(why), _) => return Err(format!("the address of the database cannot be read, because {why}")),
                (Ok(Some(lack)), _) => lack,
                (_, "sslcert" | "sslkey") if has_key => {
                    demands.implied = demands.implied.max(Some(Tls::Required));
                    kept.push(format!("{word}={value}"));
                    ""
                }
                // For Prisma, `sslcert` is the CA's certificate.
                (_, "sslrootcert" | "sslca" | "sslcert" | "serversslcert") if !value.starts_with("classpath") => {
                    demands.has_ca = true;
                    demands.implied = demands.implied.max(Some(Tls::VerifyCa));
                    kept.push(format!("ssl-ca={value}"));
                    ""
                }
                _ if O::PARAMETERS.contains(&&*exact) || usual == "postgres" && exact.starts_with("options[") => {
                    kept.push(format!("{name}={value}"));
                    ""
                }
                (_, "user" | "password") if !place.contains('@') => {
                    credentials.push((word.clone(), decoded(value)));
                    ""
                }
                // The store detects a pooler automatically.
                (_, "pgbouncer" | "supa") => "",
                // Applying this parameter would move a running service to a table that has none of its keys.
                (_, "schema" | "currentschema") => "is ignored; choose the schema with the store's setter `schema`",
                _ => {
                    if word.contains("ssl") || word.contains("tls") || word.contains("certificate") {
                        demands.implied = demands.implied.max(Some(Tls::Required));
                    }
                    "is not supported by sqlx, and is ignored"
                }
            };
            // Hide the name of a parameter after the password, because it may be the rest of a password with an
            // unescaped `&`.
            let shown = if follows_password { "after the password".to_owned() } else { format!("`{name}`") };
            warnings.extend((!lack.is_empty()).then(|| format!("the URL's parameter {shown} {lack}")));
            follows_password |= is_password;
        }
        // sqlx's error may quote the URL, and sqlx logs malformed lines of `.pgpass`.
        let options = mute(|| format!("{usual}://{place}?{}", kept.join("&")).parse::<O>())
            .map_err(|_| unreadable(&format!("name one host, and {ESCAPE}")))?;
        let options = credentials.iter().fold(options, |options, (name, value)| options.with_credential(name, value));
        let options = options.with_tls(|default| {
            let level = demands.level(default);
            warnings.extend(demands.shortfall(level).map(str::to_owned));
            level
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

#[cfg(feature = "postgres")]
impl UrlOptions for sqlx::postgres::PgConnectOptions {
    const SCHEMES: &[&str] = &["postgres", "postgresql"];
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

        let level = level(match self.get_ssl_mode() {
            Mode::Disable | Mode::Allow => Tls::Off,
            Mode::Prefer => Tls::Preferred,
            Mode::Require => Tls::Required,
            Mode::VerifyCa => Tls::VerifyCa,
            Mode::VerifyFull => Tls::VerifyFull,
        });
        self.ssl_mode([Mode::Disable, Mode::Prefer, Mode::Require, Mode::VerifyCa, Mode::VerifyFull][level as usize])
    }

    fn host_with_optional_tls(&self) -> Option<&str> {
        let is_optional = matches!(self.get_ssl_mode(), sqlx::postgres::PgSslMode::Prefer);
        (is_optional && self.get_socket().is_none() && !self.get_host().starts_with('/')).then(|| self.get_host())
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

        let modes = [Mode::Disabled, Mode::Preferred, Mode::Required, Mode::VerifyCa, Mode::VerifyIdentity];
        self.ssl_mode(modes[level(Tls::Preferred) as usize])
    }

    fn host_with_optional_tls(&self) -> Option<&str> {
        let is_optional = matches!(self.get_ssl_mode(), sqlx::mysql::MySqlSslMode::Preferred);
        (is_optional && self.get_socket().is_none()).then(|| self.get_host())
    }

    fn with_credential(self, name: &str, value: &str) -> Self {
        match (name, value) {
            (_, "") => self,
            ("user", _) => self.username(value),
            _ => self.password(value),
        }
    }
}

/// Rewrites a URL that names a user and a socket but no host, because sqlx needs a host after a user. Returns `None`
/// for any other URL.
fn with_host(scheme: &str, place: &str, query: &str) -> Option<(String, String)> {
    let known = if scheme == "postgres" { "host" } else { "socket" };
    let (user, rest) = place.rsplit_once('@').filter(|(_, rest)| rest.is_empty() || rest.starts_with(['/', ':']))?;
    let (pair, socket) = query.split('&').find_map(|pair| {
        let (name, value) = pair.split_once('=')?;
        let is_socket = name == known || ["unixsock", "unixsocket", "socketpath"].contains(&&*plain(name));
        (is_socket && decoded(value).starts_with('/')).then_some((pair, value))
    })?;
    // pg8000 names the socket's file, and sqlx its folder.
    let socket = socket.replace(".s.PGSQL.", "&port=");
    Some((format!("{user}@localhost{rest}"), query.replacen(pair, &format!("{known}={socket}"), 1)))
}

/// Returns the letters and digits of a name or value in lower case, so `ssl-mode` and `sslMode` are the same.
fn plain(text: &str) -> String {
    decoded(text).chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_ascii_lowercase()
}

fn decoded(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}
