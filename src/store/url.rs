//! Parses server URLs for the stores and the CLI. Not part of the public API.

// Users paste URLs from their hosting provider, which were often written for another language's driver. `sql` turns
// such a URL for PostgreSQL or MySQL into sqlx's connect options. It leaves the query to `parameters`, and the choice
// of a TLS mode to `tls`. `transport` explains TLS problems that show only when the store connects.
//
// This file has the one check that Redis needs too: that a malformed URL cannot leak its password into a message.
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod parameters;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod sql;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod tls;
#[cfg(any(feature = "mysql", feature = "postgres"))]
mod transport;

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use sql::{Address, UrlOptions};
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use transport::{certificate_advice, plain_text_warning};

/// The query parameters whose value may contain an `@`. Each entry also covers the names that start with it.
const PARAMETERS_WITH_AT_SIGN: [&str; 8] =
    ["application_name", "dbname", "host", "options", "password", "socket", "ssl", "user"];

/// Returns whether a URL parser finds the password where the user put it.
///
/// If it does not, error messages would show the password as part of the host or the database name. For example, an
/// unescaped `/`, `?` or `#` ends the password before the `@`.
///
/// | URL | result |
/// | --- | --- |
/// | `postgres://me:secret@host/shop` | `true` |
/// | `postgres://host/shop?user=me@example.com` | `true`, because this parameter may contain an `@` |
/// | `postgres://me:12/34@host/shop` | `false`, because a parser sees the host `me` and the port 12 |
/// | `postgres://me:12?34@host/shop` | `false`, because a parser sees the query `34@host/shop` |
/// | `mysql://host/shop;password=secret` | `false`, because a parser sees the password in the database name |
#[must_use]
pub fn is_unambiguous(url: &str) -> bool {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let after_scheme = address.split_once(':').map_or(address, |(_scheme, rest)| rest);

    let host_and_path = match after_scheme.rsplit_once('@') {
        Some((credentials, host_and_path)) if are_credentials_intact(credentials) => host_and_path,
        Some(_) => return false,
        None => after_scheme,
    };
    !has_password_setting(host_and_path) && !query.split('&').any(has_stray_at_sign)
}

/// Returns whether a parser takes all the text between the scheme and the last `@` for the user and the password.
fn are_credentials_intact(text: &str) -> bool {
    let Some(credentials) = text.strip_prefix("//") else { return false };
    !credentials.contains(['/', '#'])
}

/// Returns whether a password is set outside the query, as in `host/shop;password=secret`.
fn has_password_setting(host_and_path: &str) -> bool {
    let text = host_and_path.to_ascii_lowercase();
    text.contains("password=") || text.contains("pwd=")
}

/// Returns whether a parameter of the query has an `@` where none is expected. That `@` probably ends a password with
/// an unescaped `?`.
fn has_stray_at_sign(parameter: &str) -> bool {
    let Some((before_at_sign, _)) = parameter.split_once('@') else { return false };

    let is_in_value = before_at_sign.contains('=');
    let is_expected = PARAMETERS_WITH_AT_SIGN.iter().any(|name| before_at_sign.starts_with(name));
    !is_in_value || !is_expected
}
