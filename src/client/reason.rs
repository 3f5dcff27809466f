//! Decides whether a response is retryable, and parses `Retry-After`.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, StatusCode, header};

/// Why a request should be sent again, and how long the server asks to wait before that.
#[derive(Clone, Copy)]
pub(super) enum Reason {
    /// The server is healthy, and an earlier attempt is still in flight.
    Running(Duration),
    /// The server or the network has failed.
    Failed(Duration),
}

impl Reason {
    /// No complete response arrived.
    pub(super) const BROKEN: Self = Self::Failed(Duration::ZERO);

    /// Returns why a response is retryable, or `None` if it is non-retryable.
    pub(super) fn of(status: StatusCode, headers: &HeaderMap) -> Option<Self> {
        let says = |name: &str, text: &str| {
            headers.get(name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(text.as_bytes()))
        };
        let advises = |text| says("stripe-should-retry", text) || says("x-should-retry", text);
        if says("idempotent-replayed", "true") || advises("false") {
            return None;
        }
        let is_later = match status {
            // Without `Retry-After`, waiting does not resolve the conflict.
            StatusCode::CONFLICT => headers.contains_key(header::RETRY_AFTER),
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
            StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED => false,
            _ => status.is_server_error(),
        };
        let reason = if status == StatusCode::CONFLICT { Self::Running } else { Self::Failed };
        (is_later || advises("true")).then(|| reason(retry_after(headers, SystemTime::now()).unwrap_or_default()))
    }
}

/// Returns how long the server asks to wait, or `None` if it does not say so in a valid form.
///
/// A date is compared with the `Date` header of the same response if there is one, so the result is correct even if the
/// client's clock is wrong.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        // A number that does not fit means a very long time.
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }
    let at = httpdate::parse_http_date(text).ok()?;
    let date = headers.get(header::DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    // A date in the past means now.
    Some(at.duration_since(date.unwrap_or(now)).unwrap_or_default())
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
            assert_eq!(retry_after(&headers.collect(), now), expected.map(Duration::from_secs), "{fields:?}");
        }
    }
}
