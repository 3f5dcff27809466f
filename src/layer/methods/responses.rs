//! The setters for which responses are stored, and for the layer's rejections.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, Response, response};

use crate::{
    key::Profile,
    layer::{IdempotencyLayer, config::preset::NeverReplay, outcome::Outcome},
    options::checked,
    reject::Rejection,
    run::Function,
};

/// Which responses are stored and replayed.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use http::HeaderName;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .response_limit(16 * 1024)
///     .never_replay(HeaderName::from_static("x-trace"));
/// # }
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the maximum size of a stored response body in bytes. A larger response is streamed to the client in full,
    /// and retries get 409 ([`NotReplayable`](Rejection::NotReplayable)). Default: 1 MiB (1,048,576).
    ///
    /// # Panics
    ///
    /// Panics if the limit is above 1 GiB.
    #[must_use]
    #[track_caller]
    pub fn response_limit(self, bytes: usize) -> Self {
        self.set(|options| &mut options.run.response_limit, checked::response_limit(bytes))
    }

    /// Sets how long a response is held back until it is complete, counted from the first pause of its body. After
    /// that it is streamed while it is produced. Default: 30 s, or the [lease](Self::lease) if that is shorter.
    ///
    /// Responses of these kinds are streamed at once: `text/event-stream`, `application/x-ndjson`,
    /// `application/json-seq`, `multipart/x-mixed-replace`, and those with `X-Accel-Buffering: no`. If the handler has
    /// used its [transaction](Self::transactional), they are held back for 250 ms at most. The commit comes before the
    /// first byte, so a response that is not complete by then cannot be replayed.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn response_time(self, longest: Duration) -> Self {
        assert!(!longest.is_zero(), "the response time must be above zero");
        self.set(|options| &mut options.response_time, longest)
    }

    /// Sets how long a streamed response continues after its client has disconnected. Default: 10 min.
    ///
    /// A stream that ends within this time is stored. Otherwise the layer drops it, together with any work that it had
    /// left to do. Its request does not run again, and retries get 409 ([`NotReplayable`](Rejection::NotReplayable)).
    /// With [`OnAbandoned::Refuse`](crate::OnAbandoned::Refuse) or [`ask`](crate::OnAbandoned::ask), the run counts as
    /// interrupted instead.
    ///
    /// Use a short time if you have endless streams, or [`Duration::MAX`] if every stream ends.
    #[must_use]
    pub fn stream_grace_period(self, longest: Duration) -> Self {
        self.set(|options| &mut options.stream_grace_period, longest)
    }

    /// Sets the response headers that are neither stored nor replayed. Default: `Set-Cookie`.
    ///
    /// `names` is one of two things. `HeaderNames` and `IS_LIST` exist only to accept both, and you never write them.
    ///
    /// * A single `HeaderName` is added to the headers that are left out.
    /// * A list, which is any `IntoIterator<Item = HeaderName>`, replaces them. So **`Set-Cookie` is replayed unless
    ///   your list contains it**. The layer logs a warning about such a list once.
    ///
    /// `Date` and the connection-specific headers of RFC 9110 section 7.6.1 are never replayed, whatever this list
    /// contains.
    #[must_use]
    pub fn never_replay<const IS_LIST: bool>(self, names: impl HeaderNames<IS_LIST>) -> Self {
        let change = if IS_LIST { NeverReplay::Only } else { NeverReplay::Also };
        self.change(|options| options.own.never_replay.push(change(names.into_names())))
    }
}

/// One header name, or a list of them. Without the parameter, the two implementations would overlap.
#[diagnostic::on_unimplemented(message = "expected a `HeaderName` or a list of them, found `{Self}`")]
pub trait HeaderNames<const IS_LIST: bool> {
    fn into_names(self) -> Vec<HeaderName>;
}

impl HeaderNames<false> for HeaderName {
    fn into_names(self) -> Vec<HeaderName> {
        vec![self]
    }
}

impl<I: IntoIterator<Item = HeaderName>> HeaderNames<true> for I {
    fn into_names(self) -> Vec<HeaderName> {
        self.into_iter().collect()
    }
}

/// The layer's own responses.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use http::{HeaderValue, StatusCode, header};
/// use serde_json::json;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, Profile, Rejection};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .profile(Profile::Ietf)
///     .rejection_response(|rejection, response| {
///         // Change the status and the headers ...
///         if *rejection == Rejection::Mismatch {
///             *response.status_mut() = StatusCode::CONFLICT;
///         }
///         let documentation = HeaderValue::from_static(
///             "<https://shop.example/docs/retries>; rel=\"describedby\"",
///         );
///         response.headers_mut().insert(header::LINK, documentation);
///         // ... and replace the body.
///         let problem = json!({
///             "type": format!("https://shop.example/problems/{}", rejection.name()),
///             "title": rejection.title(),
///             "detail": rejection.detail(),
///         });
///         *response.body_mut() = problem.to_string().into();
///     });
/// # }
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the conventions for keys and for the layer's own responses. Default: [`Profile::Default`].
    #[must_use]
    pub fn profile(self, profile: Profile) -> Self {
        self.set(|options| &mut options.profile, profile)
    }

    /// Changes the layer's own responses. The function gets the reason and the response that would be sent. Default:
    /// problem documents (RFC 9457).
    #[must_use]
    pub fn rejection_response(
        self,
        customize: impl Fn(&Rejection, &mut Response<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        self.change(|options| options.rejection_response = Some(Function(Arc::new(customize))))
    }
}

/// For older set-ups: saying what a status means. A [resumable](Self::resumable) layer knows what has happened.
impl<S> IdempotencyLayer<S> {
    /// Sets what a response says about its request, which decides what a retry gets. See [`Outcome`]. Default:
    /// [`Outcome::of`]: every response is stored except 307, 308, 425, 429 and 503.
    ///
    /// An [`Outcome`] in the extensions of a response takes precedence.
    ///
    /// For example, axum's `Json<T>` refuses an invalid body with 400, 415 or 422. Unless the layer is
    /// [`recommended`](Self::recommended), these responses are stored too, so the corrected request needs a new key. If
    /// no handler responds with 422 after it has changed something, you can let this status free the key. In
    /// [transactional mode](Self::transactional) the handler's writes are rolled back then, but a call to a gateway is
    /// not. [`Outcome::of`] has an example of such a function.
    #[must_use]
    pub fn outcome(self, function: impl Fn(&response::Parts) -> Outcome + Send + Sync + 'static) -> Self {
        self.change(|options| options.own.outcome = Some(Function(Arc::new(function))))
    }
}
