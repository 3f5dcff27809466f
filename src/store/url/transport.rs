//! Explains two TLS problems that cannot be seen in a database URL, because they depend on the server.
//!
//! * By default, sqlx uses TLS if it can, and otherwise silently connects in plain text. Stored responses would then
//!   cross the network unencrypted. [`plain_text_warning`] detects that.
//! * If rustls rejects the server's certificate, the error does not say what to do. [`certificate_advice`] does.
//!
//! The PostgreSQL and MySQL stores and the CLI call these functions when they connect.

use std::{net::IpAddr, time::Duration};

use sqlx::{ConnectOptions, Connection, Error};
use tokio::time::timeout;

use super::{UrlOptions, tls::Tls};

/// The timeout for the connection that tests whether TLS works.
const TEST_TIMEOUT: Duration = Duration::from_secs(5);

const CERTIFICATE_ADVICE: &str = "Specify the server's CA with `sslrootcert` or `ssl-ca`. If you created the certificate \
    yourself, rustls needs version 3, `basicConstraints=CA:FALSE` and the host in `subjectAltName`. Issue it again with \
    these, or enable the feature `tls-native-tls` of sqlx 0.9, which accepts such certificates";

/// Returns a warning if sqlx falls back to plain text for a server that is not local.
///
/// sqlx does not report whether a connection uses TLS, so this function connects once with TLS required.
pub async fn plain_text_warning<O>(options: &O) -> Option<String>
where
    O: UrlOptions + ConnectOptions<Connection: Sized>,
{
    let host = options.host_with_optional_tls()?;
    if is_local(host) {
        return None;
    }

    let with_tls_required = options.clone().with_tls(|_| Tls::Required);
    let connect = async {
        let connection = with_tls_required.connect().await?;
        connection.close().await
    };
    // A timeout or any other error says nothing about TLS.
    let Ok(Err(Error::Tls(cause))) = timeout(TEST_TIMEOUT, connect).await else { return None };

    Some(format!(
        "the store connects to {host} in plain text, because it cannot use TLS ({cause}). If the server has TLS, \
         enable the feature `tls-rustls` of this crate, even if another version of sqlx has TLS. If you want plain text, \
         set `sslmode=disable`"
    ))
}

/// Returns advice if rustls has rejected the server's certificate, which sqlx reports as an I/O error.
#[must_use]
pub fn certificate_advice(error: &Error) -> Option<&'static str> {
    let is_rejected = matches!(error, Error::Io(cause) if cause.to_string().contains("invalid peer certificate"));
    is_rejected.then_some(CERTIFICATE_ADVICE)
}

/// Returns whether a host is this machine, so that plain text never crosses a network.
fn is_local(host: &str) -> bool {
    // A URL has brackets around an IPv6 address.
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}
