//! Renders the layer's errors as HTML pages, for a layer that deduplicates forms.
//!
//! A visitor reads these pages, so each has a title and advice in plain words instead of JSON.
//!
//! Each rendered form has its own idempotency key in a hidden field. Reloading the error page sends the same key again,
//! which is safe. Filling in a new form sends a new key, and so could pay twice. The advice must therefore never lead
//! to a new form while the first submission may have taken effect.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, header};

use super::RequestInfo;
use crate::{key::KeyError, reject::Rejection};

/// What a page tells the visitor.
struct Wording {
    title: &'static str,
    advice: &'static str,
}

/// Turns the response for a rejection into a page.
///
/// `first_headers` are those of the response to the form's first submission. If that response has led to a page, this
/// one links to it, and sets the cookies that it may need.
pub(super) fn write_page(
    rejection: &Rejection,
    info: RequestInfo,
    first_headers: Option<&HeaderMap>,
    response: &mut Response<Bytes>,
) {
    // The first submission was interrupted, but `Retry-After` shows that it may still get a result. For the visitor,
    // that is the same as a submission that is still running.
    let is_pending = *rejection == Rejection::OutcomeUnknown && response.headers().contains_key(header::RETRY_AFTER);
    let Wording { title, advice } = wording(if is_pending { &Rejection::InFlight } else { rejection }, info);

    let mut advice = escape_html(advice);
    if let Some(first_headers) = first_headers
        && let Some(location) = first_headers.get(header::LOCATION)
        && let Ok(location) = str::from_utf8(location.as_bytes())
    {
        advice += &format!("</p>\n<p><a href=\"{}\">See the result of the first submission</a>", escape_html(location));
        for cookie in first_headers.get_all(header::SET_COOKIE) {
            response.headers_mut().append(header::SET_COOKIE, cookie.clone());
        }
    }

    let name = rejection.name();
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

/// Escapes text for an element's content, or for an attribute in double quotes.
fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;")
}

/// Returns the title and the advice for a rejection.
///
/// They have to be true whatever the layer's options are, and also if the visitor has got here by a reload. No advice
/// promises that the form is processed only once, because a reload after a crash may run the handler again.
fn wording(rejection: &Rejection, info: RequestInfo) -> Wording {
    // This title says nothing about earlier submissions, because the layer has not looked them up in these cases.
    const REJECTED: &str = "This submission was not accepted";
    const SENT: &str = "This form was already submitted";

    match rejection {
        Rejection::KeyMalformed(KeyError::NotForm) => Wording {
            title: REJECTED,
            advice: "What was sent could not be read as a form. If this happens again, please contact us.",
        },
        Rejection::KeyMissing | Rejection::KeyMalformed(_) | Rejection::BadSignature => Wording {
            title: REJECTED,
            advice: "The form is out of date. Go back, reload the page, and fill it in again.",
        },
        Rejection::UnknownCaller if info.is_plain_http => Wording {
            title: REJECTED,
            advice: "This site did not recognize you. The form was shown without HTTPS, where the site's cookies may \
                     not work. Open it again with https://, or sign in. If you have sent this form before, check what \
                     became of it first. If that does not help, please contact us.",
        },
        Rejection::UnknownCaller => Wording {
            title: REJECTED,
            advice: "This site did not recognize you. Allow its cookies or sign in, and open the form again. If you \
                     have sent this form before, check what became of it first.",
        },
        Rejection::BodyTooLarge { .. } => {
            Wording { title: REJECTED, advice: "It is too large. Go back, and choose smaller files or less text." }
        }
        Rejection::BodyIncomplete => {
            Wording { title: REJECTED, advice: "The upload was interrupted. Reload this page to send it again." }
        }
        Rejection::StoreRejected => {
            Wording { title: REJECTED, advice: "This site has a technical problem. Please contact us." }
        }
        Rejection::Custom { detail, .. } => Wording { title: REJECTED, advice: detail },
        Rejection::Mismatch => Wording {
            title: SENT,
            advice: "This submission differs from the first, and was not applied. Check what became of the first \
                     before you fill in a new form.",
        },
        Rejection::NotReplayable { .. } => {
            Wording { title: SENT, advice: "Its result cannot be shown again. Check it before you fill in a new form." }
        }
        Rejection::InFlight => Wording {
            title: "This form has no result yet",
            advice: "Reload this page in a moment. Do not fill in a new form, because this one may still be processed.",
        },
        Rejection::StoreUnavailable
        | Rejection::StoreFull
        | Rejection::TooManyRuns
        | Rejection::NotCommitted
        | Rejection::TimedOut => Wording {
            title: "This form's result is not available right now",
            advice: "Reload this page in a moment to try again. Do not fill in a new form, because this one may have \
                     arrived.",
        },
        Rejection::OutcomeUnknown | Rejection::RecordDamaged => Wording {
            title: "This form may have been processed",
            advice: "Please contact us before you fill in a new one.",
        },
    }
}
