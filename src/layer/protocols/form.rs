//! The stamp: an internal header on a form's stored response, used to handle resubmissions.
//!
//! No client receives the stamp. It records when the response was created, and the browser's cookies before the
//! response changed them.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::{fingerprint::Digest, run::clock};

/// The milliseconds since 1970, and then a digest for each line of `Set-Cookie`, with spaces between them.
static STAMP: HeaderName = HeaderName::from_static("idempotent-form");

/// How many milliseconds after a response the browser may still show the form and accept a second click. Going back and
/// editing the form takes longer.
const DOUBLE_CLICK: u64 = 2000;

/// The `Cookie` and `Accept` lines of a form whose handler is running.
pub(crate) struct FormHeaders(Box<HeaderMap>);

impl FormHeaders {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let lines = request.iter().filter(|(name, _)| matches!(**name, header::COOKIE | header::ACCEPT));
        Self(Box::new(lines.map(|(name, line)| (name.clone(), line.clone())).collect()))
    }

    /// Adds the stamp to the response of the handler, if a later request can need it.
    pub(crate) fn stamp(self, response: &mut HeaderMap) {
        let Self(request) = self;
        if !is_navigation(&request) && !response.contains_key(header::SET_COOKIE) {
            return;
        }
        let digests = response.get_all(header::SET_COOKIE).iter().map(|line| digest(&request, set_by(line).0));
        let stamp = digests.fold(clock::now().to_string(), |stamp, digest| stamp + " " + &digest);
        response.insert(&STAMP, stamp.try_into().expect("it is printable"));
    }
}

/// Removes the stamp from a response that is about to be sent. With the headers of a later request, it also removes
/// each cookie that the browser has changed since the first one, because the replay would undo that change.
pub(crate) fn remove_stamp(response: &mut HeaderMap, later: Option<&HeaderMap>) {
    if let (Some(stamp), Some(request)) = (response.remove(&STAMP), later) {
        drop_changed_cookies(response, &stamp, request);
    }
}

fn drop_changed_cookies(response: &mut HeaderMap, stamp: &HeaderValue, request: &HeaderMap) {
    let lines = response.get_all(header::SET_COOKIE).iter().zip(stamp.to_str().unwrap_or_default().split(' ').skip(1));
    let is_current = |(line, before): &(&HeaderValue, &str)| {
        let (name, value) = set_by(line);
        digest(request, name) == *before || values(request, name).eq([value])
    };
    let current = Vec::from_iter(lines.filter(is_current).map(|(line, _)| line.clone()));
    response.remove(header::SET_COOKIE);
    for line in current {
        response.append(header::SET_COOKIE, line);
    }
}

/// Returns whether a request is a page navigation. A navigation discards the response to an earlier submission, whereas
/// a script reads every response.
pub(crate) fn is_navigation(request: &HeaderMap) -> bool {
    request.get(header::ACCEPT).and_then(|types| types.to_str().ok()).is_some_and(|types| types.contains("text/html"))
}

/// Returns whether a stamped response is recent enough for a second click.
pub(crate) fn is_recent(response: &HeaderMap) -> bool {
    let made = response.get(&STAMP).and_then(|stamp| stamp.to_str().ok()?.split(' ').next()?.parse().ok());
    // The clock of another instance may be ahead.
    made.is_some_and(|made| clock::now().abs_diff(made) <= DOUBLE_CLICK)
}

/// Returns the name and the value of the cookie in a line of `Set-Cookie`.
fn set_by(line: &HeaderValue) -> (&[u8], &[u8]) {
    pair(line.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default())
}

fn pair(cookie: &[u8]) -> (&[u8], &[u8]) {
    let mut halves = cookie.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
    (halves.next().unwrap_or_default(), halves.next().unwrap_or_default())
}

/// Returns the values of the cookies with this name, of which a request has several if their paths differ.
fn values<'a>(request: &'a HeaderMap, name: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let cookies = request.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.map(pair).filter(move |(other, _)| *other == name).map(|(_, value)| value)
}

fn digest(request: &HeaderMap, name: &[u8]) -> String {
    Digest::of(&Vec::from_iter(values(request, name).flat_map(|value| value.iter().chain(b";")).copied())).digits(16)
}
