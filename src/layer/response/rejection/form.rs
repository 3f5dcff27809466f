//! Renders the rejections of the preset for forms as HTML pages.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, header};

use super::RequestInfo;
use crate::{key::KeyError, reject::Rejection};

/// Turns the response for a rejection into a page. If the `first` submission has led to a page, this one links to it,
/// and sets the cookies that it may need.
pub(super) fn reject(
    rejection: &Rejection,
    info: RequestInfo,
    first: Option<&HeaderMap>,
    response: &mut Response<Bytes>,
) {
    let (title, advice) = words(rejection, info);
    let escaped = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;");
    let name = rejection.name();
    let mut advice = escaped(advice);
    if let Some(first) = first
        && let Some(page) = first.get(header::LOCATION).and_then(|page| str::from_utf8(page.as_bytes()).ok())
    {
        advice += &format!("</p>\n<p><a href=\"{}\">See the result of the first submission</a>", escaped(page));
        for cookie in first.get_all(header::SET_COOKIE) {
            response.headers_mut().append(header::SET_COOKIE, cookie.clone());
        }
    }
    *response.body_mut() = format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<body style="font-family: system-ui, sans-serif; line-height: 1.5; max-width: 36rem; margin: 3rem auto; padding: 0 1rem">
<h1>{title}</h1>
<p>{advice}</p>
<p><small>Error code: {name}</small></p>
</body>
</html>
"#
    )
    .into();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
}

/// Returns the title and the advice. Reloading sends the same key, so it is always safe. A new form has a new key, so
/// the advice never suggests one while the first may have taken effect.
fn words(rejection: &Rejection, info: RequestInfo) -> (&'static str, &'static str) {
    const NOT_SENT: &str = "The form was not submitted";
    const SENT: &str = "This form was already submitted";
    match rejection {
        Rejection::KeyMalformed(KeyError::NotForm) => {
            (NOT_SENT, "What was sent could not be read as a form. If this happens again, please contact us.")
        }
        Rejection::KeyMissing | Rejection::KeyMalformed(_) | Rejection::BadSignature => {
            (NOT_SENT, "The form is out of date. Go back, reload the page, and fill it in again.")
        }
        Rejection::UnknownCaller if info.is_plain_http => (
            NOT_SENT,
            "This site did not recognize you. The form was shown without HTTPS, where the site's cookies may not work. \
             Open it again with https://, or sign in. If that does not help, please contact us.",
        ),
        Rejection::UnknownCaller => {
            (NOT_SENT, "This site did not recognize you. Allow its cookies or sign in, and open the form again.")
        }
        Rejection::BodyTooLarge { .. } => {
            (NOT_SENT, "It is too large. Go back, and choose smaller files or less text.")
        }
        Rejection::BodyIncomplete => (NOT_SENT, "The upload was interrupted. Reload this page to send it again."),
        Rejection::StoreRejected => (NOT_SENT, "This site has a technical problem. Please contact us."),
        Rejection::Custom { detail, .. } => (NOT_SENT, detail),
        Rejection::Mismatch => (
            SENT,
            "It had other values then, and your changes were not applied. Check what became of it before you fill in a \
             new form.",
        ),
        Rejection::NotReplayable { .. } => {
            (SENT, "Its result cannot be shown again. Check it before you fill in a new form.")
        }
        Rejection::InFlight => (
            "The form is still being processed",
            "Reload this page in a moment to see the result. It will not be processed twice.",
        ),
        Rejection::StoreUnavailable
        | Rejection::StoreFull
        | Rejection::TooManyRuns
        | Rejection::NotCommitted
        | Rejection::TimedOut => (
            "The form cannot be processed right now",
            "Reload this page in a moment to try again. Do not fill in a new form, because this one may have arrived.",
        ),
        Rejection::OutcomeUnknown | Rejection::RecordDamaged => {
            ("This form may have been processed", "Please contact us before you fill in a new one.")
        }
    }
}
