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
    let is_pending = *rejection == Rejection::OutcomeUnknown && response.headers().contains_key(header::RETRY_AFTER);
    let (title, advice) = words(if is_pending { &Rejection::InFlight } else { rejection }, info);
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

/// Returns the title and the advice, which have to be true in every mode, and also for a reload.
///
/// A reload sends the same key, so it is safer than a new form, which has a new key. The advice therefore never
/// suggests a new form without a check while the first may have taken effect. Nor does it promise a single run, because
/// a reload after a crash may run the handler again.
fn words(rejection: &Rejection, info: RequestInfo) -> (&'static str, &'static str) {
    // This says nothing about earlier submissions, whose record the layer has not seen.
    const REJECTED: &str = "This submission was not accepted";
    const SENT: &str = "This form was already submitted";
    match rejection {
        Rejection::KeyMalformed(KeyError::NotForm) => {
            (REJECTED, "What was sent could not be read as a form. If this happens again, please contact us.")
        }
        Rejection::KeyMissing | Rejection::KeyMalformed(_) | Rejection::BadSignature => {
            (REJECTED, "The form is out of date. Go back, reload the page, and fill it in again.")
        }
        Rejection::UnknownCaller if info.is_plain_http => (
            REJECTED,
            "This site did not recognize you. The form was shown without HTTPS, where the site's cookies may not work. \
             Open it again with https://, or sign in. If you have sent this form before, check what became of it \
             first. If that does not help, please contact us.",
        ),
        Rejection::UnknownCaller => (
            REJECTED,
            "This site did not recognize you. Allow its cookies or sign in, and open the form again. If you have sent \
             this form before, check what became of it first.",
        ),
        Rejection::BodyTooLarge { .. } => {
            (REJECTED, "It is too large. Go back, and choose smaller files or less text.")
        }
        Rejection::BodyIncomplete => (REJECTED, "The upload was interrupted. Reload this page to send it again."),
        Rejection::StoreRejected => (REJECTED, "This site has a technical problem. Please contact us."),
        Rejection::Custom { detail, .. } => (REJECTED, detail),
        Rejection::Mismatch => (
            SENT,
            "This submission differs from the first, and was not applied. Check what became of the first before you \
             fill in a new form.",
        ),
        Rejection::NotReplayable { .. } => {
            (SENT, "Its result cannot be shown again. Check it before you fill in a new form.")
        }
        Rejection::InFlight => (
            "This form has no result yet",
            "Reload this page in a moment. Do not fill in a new form, because this one may still be processed.",
        ),
        Rejection::StoreUnavailable
        | Rejection::StoreFull
        | Rejection::TooManyRuns
        | Rejection::NotCommitted
        | Rejection::TimedOut => (
            "This form's result is not available right now",
            "Reload this page in a moment to try again. Do not fill in a new form, because this one may have arrived.",
        ),
        Rejection::OutcomeUnknown | Rejection::RecordDamaged => {
            ("This form may have been processed", "Please contact us before you fill in a new one.")
        }
    }
}
