//! Decides whether a response is retryable, and parses `Retry-After`.
//!
//! This module looks at one response at a time, and returns a [`RetryReason`]. The [`RetryPolicy`](super::RetryPolicy)
//! then combines that reason with the request's earlier attempts and with its limits.

use std::time::{Duration, SystemTime};

use http::{Extensions, HeaderMap, StatusCode, header};

use crate::reject::{REJECTION_NAME, Rejection};

/// The headers with which a server says `true` or `false` to a retry, and so overrides the status.
const SHOULD_RETRY_HEADERS: [&str; 2] = ["stripe-should-retry", "x-should-retry"];

/// Why a request should be sent again. `retry_after` is the delay that the server asks for, or zero.
#[derive(Clone, Copy)]
pub(super) enum RetryReason {
    /// The server is healthy, and an earlier attempt is still in flight.
    InFlight { retry_after: Duration },
    /// A 409 does not say whether waiting helps. It is either a business error, or the IETF draft's response to a
    /// request that is still in flight.
    UnclearConflict,
    /// The server has responded with a failure.
    Failed { retry_after: Duration },
    /// The server's response has not arrived, so the attempt may still be running there.
    ResponseLost { retry_after: Duration },
}

impl RetryReason {
    /// Returns why a response may be retried, or `None` if it is non-retryable.
    pub(super) fn of_response(status: StatusCode, headers: &HeaderMap, extensions: &Extensions) -> Option<Self> {
        // A retry would only get the same stored response again.
        let is_replay = has_header_value(headers, "idempotent-replayed", "true");
        if is_replay || should_retry_says(headers, "false") {
            return None;
        }

        let is_retryable = is_retryable_status(status, headers) || should_retry_says(headers, "true");
        if !is_retryable {
            let is_unclear = status == StatusCode::CONFLICT && !is_final_rejection(headers, extensions);
            return is_unclear.then_some(Self::UnclearConflict);
        }

        let retry_after = parse_retry_after(headers, SystemTime::now()).unwrap_or_default();
        match status {
            StatusCode::CONFLICT => Some(Self::InFlight { retry_after }),
            // A proxy sends these in place of a response that it has not got (RFC 9110, sections 15.6.3 and 15.6.5).
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => Some(Self::ResponseLost { retry_after }),
            _ => Some(Self::Failed { retry_after }),
        }
    }

    /// Returns why an attempt without a complete response is retried.
    ///
    /// `head_reason` is the reason that the response's status and headers give, if they have arrived and are retryable.
    pub(super) fn of_incomplete_response(head_reason: Option<Self>) -> Self {
        match head_reason {
            None => Self::ResponseLost { retry_after: Duration::ZERO },
            // The caller needs the body, but the 409 shows that this attempt is not running.
            Some(Self::UnclearConflict) => Self::Failed { retry_after: Duration::ZERO },
            Some(reason) => reason,
        }
    }

    /// Returns how long the server asks to wait.
    pub(super) fn retry_after(self) -> Duration {
        match self {
            Self::InFlight { retry_after } | Self::Failed { retry_after } | Self::ResponseLost { retry_after } => {
                retry_after
            }
            Self::UnclearConflict => Duration::ZERO,
        }
    }

    /// Returns whether the server or the network has failed. A 409 shows that both are healthy.
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Failed { .. } | Self::ResponseLost { .. })
    }
}

/// An extension that marks a buffered 409 whose body names a rejection that no retry can resolve.
#[derive(Clone)]
pub(super) struct FinalRejection;

impl FinalRejection {
    /// Adds the mark to a 409 whose body names a final rejection, in any of the layer's formats.
    ///
    /// The header with that name may be missing, for example because a proxy has removed it.
    pub(super) fn mark(status: StatusCode, body: &[u8], extensions: &mut Extensions) {
        if status != StatusCode::CONFLICT {
            return;
        }

        // The errors of `agentic_commerce` spell the names with underscores.
        let text = String::from_utf8_lossy(body).replace('_', "-");
        let final_rejections = [Rejection::OutcomeUnknown, Rejection::NotReplayable { status }, Rejection::Mismatch];
        if final_rejections.iter().any(|rejection| text.contains(rejection.name())) {
            extensions.insert(Self);
        }
    }
}

/// Returns whether one of the [`SHOULD_RETRY_HEADERS`] has this value.
fn should_retry_says(headers: &HeaderMap, value: &str) -> bool {
    SHOULD_RETRY_HEADERS.iter().any(|name| has_header_value(headers, name, value))
}

/// Returns whether the header `name` has the `expected` value, ignoring case.
fn has_header_value(headers: &HeaderMap, name: &str, expected: &str) -> bool {
    headers.get(name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(expected.as_bytes()))
}

/// Returns whether a status says that the same request may succeed later. A 409 says so only with `Retry-After`.
fn is_retryable_status(status: StatusCode, headers: &HeaderMap) -> bool {
    match status {
        StatusCode::CONFLICT => headers.contains_key(header::RETRY_AFTER),
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED => false,
        _ => status.is_server_error(),
    }
}

/// Returns whether a 409 without `Retry-After` is a rejection by this crate's layer that no retry can resolve.
fn is_final_rejection(headers: &HeaderMap, extensions: &Extensions) -> bool {
    match headers.get(REJECTION_NAME) {
        Some(name) => name != Rejection::InFlight.name(),
        None => extensions.get::<FinalRejection>().is_some(),
    }
}

/// Returns how long the server asks to wait, or `None` if it does not say so in a valid form.
fn parse_retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();

    let is_seconds = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_seconds {
        // A number that does not fit means a very long time.
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }

    let retry_at = httpdate::parse_http_date(text).ok()?;
    // Comparing two dates of the server gives the correct result even if the client's clock is wrong.
    let server_now = parse_date(headers).unwrap_or(now);
    // A date in the past means now.
    Some(retry_at.duration_since(server_now).unwrap_or_default())
}

/// Returns the time in a response's `Date` header.
fn parse_date(headers: &HeaderMap) -> Option<SystemTime> {
    let text = headers.get(header::DATE)?.to_str().ok()?;
    httpdate::parse_http_date(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_dates_are_read_and_nonsense_is_not() {
        let at = ("retry-after", "Sun, 06 Nov 1994 08:49:37 GMT");
        for (fields, expected) in [
            (&[][..], None),
            (&[("retry-after", "7")], Some(7)),
            (&[("retry-after", " 0 ")], Some(0)),
            (&[("retry-after", "99999999999999999999999")], Some(u64::MAX)),
            (&[("retry-after", "-1")], None),
            (&[("retry-after", "1.5")], None),
            (&[("retry-after", "soon")], None),
            (&[("retry-after", "")], None),
            (&[at], Some(37)),
            (&[at, ("date", "Sun, 06 Nov 1994 08:49:30 GMT")], Some(7)),
            (&[at, ("date", "Sun, 06 Nov 1994 08:50:00 GMT")], Some(0)),
            (&[at, ("date", "nonsense")], Some(37)),
        ] {
            let headers = fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            // 08:49:00 of that day.
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_740);
            assert_eq!(parse_retry_after(&headers.collect(), now), expected.map(Duration::from_secs), "{fields:?}");
        }
    }
}
