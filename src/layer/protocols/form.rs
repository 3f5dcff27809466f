//! The *stamp*: an internal header that the layer stores with the response to an HTML form.
//!
//! After a double click or the Back button, a browser sends a form again with the same idempotency key. The layer can
//! then *replay* the stored response, but has to know three things about the first submission:
//!
//! * When was it answered? Just afterwards, other values come from a second click, and not from an edit.
//! * To which method and path, its *action*, was it sent? Another button of the form may mean something else.
//! * Which cookies did the browser have? Replaying an old `Set-Cookie` must not undo a later change, such as a logout.
//!
//! The stamp has the answers in two lines:
//!
//! ```text
//! idempotent-form: <milliseconds since 1970> <for each Set-Cookie line, a digest of that cookie in the request>
//! idempotent-form: <digest of the action>
//! ```
//!
//! `guard` adds the stamp before a response is stored, and the layer removes it from each response that it sends. It is
//! stored data, so its format must not change. Responses that releases up to 0.1.12 have stored lack the second line.
//! `StoredResponse::to_response` keeps the stamp, because a store wrapper may encode its result again.

use http::{HeaderMap, HeaderName, HeaderValue, header, request::Parts};

use crate::{fingerprint::Digest, layer::request::fingerprinter::sent_uri, run::clock};

static STAMP: HeaderName = HeaderName::from_static("idempotent-form");

/// The number of hexadecimal digits of each digest in a stamp.
const DIGEST_DIGITS: usize = 16;

/// The time in the stamp of a response that must never count as [recent](is_recent).
const NEVER_RECENT: u64 = 0;

/// How long after a response the browser may still show the form and accept a second click. Going back and editing the
/// form takes longer.
const DOUBLE_CLICK_MILLIS: u64 = 2000;

/// The parts of a form's request that the stamp needs after the handler has consumed that request.
pub(crate) struct Submission {
    /// The request's `Cookie` and `Accept` headers.
    headers: HeaderMap,
    action_digest: String,
}

impl Submission {
    /// Copies the parts of a request that the stamp needs.
    ///
    /// The result is boxed, because it would otherwise enlarge the future of every guarded request, even without forms.
    pub(crate) fn of(request: &Parts) -> Box<Self> {
        let headers = request
            .headers
            .iter()
            .filter(|(name, _)| matches!(**name, header::COOKIE | header::ACCEPT))
            .map(|(name, line)| (name.clone(), line.clone()))
            .collect();
        Box::new(Self { headers, action_digest: action_digest(request) })
    }

    /// Adds the stamp to the headers of the handler's response.
    pub(crate) fn stamp(self, response: &mut HeaderMap) {
        // If a script has sent the form, it has read the response, so a page load soon afterwards is not a second
        // click. A response that sets a cookie gets its time in any case.
        let needs_time = is_navigation(&self.headers) || response.contains_key(header::SET_COOKIE);
        let time = if needs_time { clock::now() } else { NEVER_RECENT };

        let mut first_line = time.to_string();
        for line in response.get_all(header::SET_COOKIE) {
            let cookie = Cookie::set_by(line);
            first_line.push(' ');
            first_line.push_str(&cookie_digest(&self.headers, cookie.name));
        }

        response.insert(&STAMP, first_line.try_into().expect("it is printable"));
        response.append(&STAMP, self.action_digest.try_into().expect("it is printable"));
    }
}

/// Returns whether a request is a page navigation, as opposed to the request of a script.
///
/// A navigation discards the response to an earlier submission, whereas a script reads every response.
pub(crate) fn is_navigation(request: &HeaderMap) -> bool {
    let Some(accept) = request.get(header::ACCEPT) else { return false };
    accept.to_str().is_ok_and(|types| types.contains("text/html"))
}

/// Returns whether a stamped response is so recent that another submission may be a second click.
pub(crate) fn is_recent(response: &HeaderMap) -> bool {
    let Some(time) = stamped_time(response) else { return false };
    // The time may lie in the future, because the clock of another instance may be ahead.
    clock::now().abs_diff(time) <= DOUBLE_CLICK_MILLIS
}

fn stamped_time(response: &HeaderMap) -> Option<u64> {
    let first_line = response.get(&STAMP)?.to_str().ok()?;
    let time = first_line.split(' ').next()?;
    time.parse().ok()
}

/// Returns whether a stamped response is known to be for another method or path than `request`.
///
/// The action is unknown, and the result is `false`, if the response lacks the stamp's second line. That is so if a
/// background recovery, an operator or an old release has stored it.
pub(crate) fn is_other_action(response: &HeaderMap, request: &Parts) -> bool {
    let stamped_action = response.get_all(&STAMP).iter().nth(1);
    stamped_action.is_some_and(|action| *action != action_digest(request))
}

/// Returns whether a response has a stamp.
pub(crate) fn has_stamp(response: &HeaderMap) -> bool {
    // This runs for each replay, and comparing a few names is cheaper than hashing one.
    response.keys().any(|name| *name == STAMP)
}

/// Removes the stamp from a response that is about to be sent.
///
/// For a replay, pass the headers of the `resubmission`. The response then also loses each cookie that has changed in
/// the browser since the first submission, because the replay would undo that change.
pub(crate) fn remove_stamp(response: &mut HeaderMap, resubmission: Option<&HeaderMap>) {
    let Some(stamp) = response.remove(&STAMP) else { return };
    if let Some(resubmission) = resubmission {
        remove_changed_cookies(response, &stamp, resubmission);
    }
}

/// Removes each `Set-Cookie` that would overwrite a value which the browser has got since the first submission.
fn remove_changed_cookies(response: &mut HeaderMap, stamp: &HeaderValue, resubmission: &HeaderMap) {
    // The digests follow the time, in the order of the `Set-Cookie` lines.
    let stamped_digests = stamp.to_str().unwrap_or_default().split(' ').skip(1);

    let mut kept_lines = Vec::new();
    for (line, stamped_digest) in response.get_all(header::SET_COOKIE).iter().zip(stamped_digests) {
        let cookie = Cookie::set_by(line);
        // Keep the line if the browser still has what it had at first, or already has exactly what the line sets.
        let is_unchanged = cookie_digest(resubmission, cookie.name) == stamped_digest;
        let is_already_set = cookie_values(resubmission, cookie.name).eq([cookie.value]);
        if is_unchanged || is_already_set {
            kept_lines.push(line.clone());
        }
    }

    response.remove(header::SET_COOKIE);
    for line in kept_lines {
        response.append(header::SET_COOKIE, line);
    }
}

/// Returns the digest of a request's method and path. The query is left out, because it can change between two clicks,
/// as the form's values can.
fn action_digest(request: &Parts) -> String {
    let method = request.method.as_str();
    let path = sent_uri(request).path();
    Digest::of_two(method.as_bytes(), path.as_bytes()).digits(DIGEST_DIGITS)
}

/// Returns the digest of all values that a request has for the cookie `name`.
fn cookie_digest(request: &HeaderMap, name: &[u8]) -> String {
    let mut values = Vec::new();
    for value in cookie_values(request, name) {
        values.extend(value.iter().chain(b";"));
    }
    Digest::of(&values).digits(DIGEST_DIGITS)
}

/// Returns the values of the cookies with this name, of which a request has several if their paths differ.
fn cookie_values<'a>(request: &'a HeaderMap, name: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    request
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .map(Cookie::parse)
        .filter(move |cookie| cookie.name == name)
        .map(|cookie| cookie.value)
}

/// The name and the value of a cookie, without surrounding whitespace.
struct Cookie<'a> {
    name: &'a [u8],
    value: &'a [u8],
}

impl<'a> Cookie<'a> {
    /// Parses `name=value`. Without a `=`, the value is empty.
    fn parse(pair: &'a [u8]) -> Self {
        let mut halves = pair.splitn(2, |byte| *byte == b'=');
        let name = halves.next().unwrap_or_default().trim_ascii();
        let value = halves.next().unwrap_or_default().trim_ascii();
        Self { name, value }
    }

    /// Parses a line of `Set-Cookie`, and ignores the attributes that follow the cookie.
    fn set_by(line: &'a HeaderValue) -> Self {
        let pair = line.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
        Self::parse(pair)
    }
}
