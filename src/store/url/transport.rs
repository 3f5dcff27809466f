//! Diagnoses TLS problems on connecting: a fallback to plain text, or a rejected certificate.

use std::{net::IpAddr, time::Duration};

use sqlx::{ConnectOptions, Connection, Error};
use tokio::time::timeout;

use super::{UrlOptions, tls::Tls};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a warning if sqlx falls back to plain text for a server that is not local.
///
/// sqlx does not report whether a connection uses TLS, so this function connects once with TLS required.
pub async fn plain_text_warning<O>(options: &O) -> Option<String>
where
    O: UrlOptions + ConnectOptions<Connection: Sized>,
{
    let host = options.host_with_optional_tls().filter(|host| !is_local(host))?;
    let strict = options.clone().with_tls(|_| Tls::Required);
    let Ok(Err(Error::Tls(cause))) = timeout(TIMEOUT, async { strict.connect().await?.close().await }).await else {
        return None;
    };
    Some(format!(
        "the store connects to {host} in plain text, because it cannot use TLS ({cause}). If the server has TLS, \
         enable the feature `tls-rustls` of this crate, even if another version of sqlx has TLS. If you want plain text, \
         set `sslmode=disable`"
    ))
}

/// Returns advice if rustls has rejected the server's certificate, which sqlx reports as an I/O error.
#[must_use]
pub fn certificate_advice(error: &Error) -> Option<&'static str> {
    matches!(error, Error::Io(cause) if cause.to_string().contains("invalid peer certificate")).then_some(
        "Specify the server's CA with `sslrootcert` or `ssl-ca`. If you created the certificate yourself, rustls needs \
         version 3, `basicConstraints=CA:FALSE` and the host in `subjectAltName`. Issue it again with these, or enable the \
         feature `tls-native-tls` of sqlx 0.9, which accepts such certificates",
    )
}

fn is_local(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}
