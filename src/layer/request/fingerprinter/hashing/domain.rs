//! Finds the domain that a client has called, such as `anna.shop.example`.
//!
//! A service may give each tenant a domain of its own. So `credentials` adds the domain to the stored hash that a retry
//! has to match, and one tenant never gets the response of another. A retry may pass through other proxies than the
//! first request, so only the name that the client itself has used should count.
//!
//! Changing these rules changes stored hashes, and so rejects retries after an upgrade. That needs a new `Format`.

use http::{HeaderValue, request::Parts};

use super::sent_uri;

/// The first line of each header that can name the domain.
#[derive(Default)]
pub(super) struct HostHeaders<'a> {
    pub(super) x_forwarded_host: Option<&'a HeaderValue>,
    pub(super) forwarded: Option<&'a HeaderValue>,
    pub(super) host: Option<&'a HeaderValue>,
}

impl<'a> HostHeaders<'a> {
    /// Returns the domain that the client called. What a proxy has forwarded takes precedence over the request's host.
    pub(super) fn domain(self, head: &'a Parts) -> Option<&'a str> {
        if let Some(domain) = as_text(self.x_forwarded_host).and_then(domain_of_host) {
            return Some(domain);
        }
        if let Some(domain) = as_text(self.forwarded).and_then(forwarded_host).and_then(domain_of_host) {
            return Some(domain);
        }
        if let Some(domain) = sent_uri(head).host().and_then(domain_of_host) {
            return Some(domain);
        }
        as_text(self.host).and_then(domain_of_host)
    }
}

fn as_text(value: Option<&HeaderValue>) -> Option<&str> {
    value?.to_str().ok()
}

/// Returns the `host` parameter in the first element of a `Forwarded` header (RFC 7239).
fn forwarded_host(line: &str) -> Option<&str> {
    let first_element = line.split(',').next()?;
    let (_, host) = first_element
        .split(';')
        .filter_map(|pair| pair.trim().split_once('='))
        .find(|(name, _)| name.eq_ignore_ascii_case("host"))?;
    Some(host.trim_matches('"'))
}

/// Returns a host without its port, or `None` if it is an IP address or has no dot.
///
/// A load balancer may put each instance's own address or name there, which would differ in a retry.
fn domain_of_host(host: &str) -> Option<&str> {
    // Each further proxy appends its host to `X-Forwarded-Host`, after a comma.
    let end = host.bytes().position(|byte| matches!(byte, b',' | b':')).unwrap_or(host.len());
    let name = host[..end].trim_ascii().trim_end_matches('.');

    // The last label of a domain starts with a letter, and that of an IP address with a digit.
    let last_dot = name.bytes().rposition(|byte| byte == b'.')?;
    let is_domain = name.as_bytes()[last_dot + 1].is_ascii_alphabetic();
    is_domain.then_some(name)
}
