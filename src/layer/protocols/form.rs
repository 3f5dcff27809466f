//! The stamp: an internal header on a form's stored response, used to handle resubmissions.
//!
//! No client receives the stamp. It records when the response was created, the browser's cookies before the response
//! changed them, and the form's action: its method and path. It is stored data, and `StoredResponse::to_response` keeps
//! it, because a store wrapper may encode its result again.

use http::{HeaderMap, HeaderName, HeaderValue, header, request::Parts};

use crate::{fingerprint::Digest, layer::request::fingerprinter::sent_uri, run::clock};

/// The milliseconds since 1970, and then a digest for each line of `Set-Cookie`, with spaces between them. A second
/// line has the digest of the action. Records of versions up to 0.1.12 lack that line.
static STAMP: HeaderName = HeaderName::from_static("idempotent-form");

/// How many milliseconds after a response the browser may still show the form and accept a second click. Going back and
/// editing the form takes longer.
const DOUBLE_CLICK: u64 = 2000;

/// What the stamp needs of a form whose handler is running.
pub(crate) struct Submission {
    /// Only `Cookie` and `Accept`.
    headers: HeaderMap,
    action: String,
}

impl Submission {
    /// Returns a box, because the future of every guarded request has room for this value.
    pub(crate) fn of(request: &Parts) -> Box<Self> {
        let lines = request.headers.iter().filter(|(name, _)| matches!(**name, header::COOKIE | header::ACCEPT));
        let headers = lines.map(|(name, line)| (name.clone(), line.clone())).collect();
        Box::new(Self { headers, action: action_digest(request) })
    }

    /// Adds the stamp to the response of the handler.
    pub(crate) fn stamp(self, response: &mut HeaderMap) {
        let Self { headers: request, action } = self;
        // The time 0 is never recent.
        let made = if is_navigation(&request) || response.contains_key(header::SET_COOKIE) { clock::now() } else { 0 };
        let digests = response.get_all(header::SET_COOKIE).iter().map(|line| digest(&request, set_by(line).0));
        let stamp = digests.fold(made.to_string(), |stamp, digest| stamp + " " + &digest);
        response.insert(&STAMP, stamp.try_into().expect("it is printable"));
        response.append(&STAMP, action.try_into().expect("it is printable"));
    }
}

/// Returns whether a response has a stamp. Each replay asks, and comparing a few names is cheaper than hashing one.
pub(crate) fn has_stamp(response: &HeaderMap) -> bool {
    response.keys().any(|name| *name == STAMP)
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

/// Returns whether a response is known to be for another method or path than this request. The response of a recovery
/// or of an older version has no action.
pub(crate) fn is_other_action(response: &HeaderMap, request: &Parts) -> bool {
    response.get_all(&STAMP).iter().nth(1).is_some_and(|action| *action != action_digest(request))
}

/// Omits the query, which can change between two clicks, as the values can.
fn action_digest(request: &Parts) -> String {
    Digest::of_two(request.method.as_str().as_bytes(), sent_uri(request).path().as_bytes()).digits(16)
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
