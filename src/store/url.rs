//! Parses server URLs for the stores and the CLI. Not part of the public API.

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

/// Returns whether a URL parser finds the password where the user put it.
///
/// If it does not, error messages would show the password as part of the host or the database name. For example, an
/// unescaped `/`, `?` or `#` ends the password before the `@`.
#[must_use]
pub fn is_unambiguous(url: &str) -> bool {
    const MAY_HAVE_AT: [&str; 8] =
        ["application_name", "dbname", "host", "options", "password", "socket", "ssl", "user"];
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let address = address.split_once(':').map_or(address, |(_, rest)| rest);
    let (credentials, place) = address.rsplit_once('@').unwrap_or(("//", address));
    let is_parameter = |pair: &str| pair.contains('=') && MAY_HAVE_AT.iter().any(|name| pair.starts_with(name));
    credentials.strip_prefix("//").is_some_and(|credentials| !credentials.contains(['/', '#']))
        && !["password=", "pwd="].iter().any(|name| place.to_ascii_lowercase().contains(name))
        && query.split('&').all(|pair| pair.split_once('@').is_none_or(|(before, _)| is_parameter(before)))
}
