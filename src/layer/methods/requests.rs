//! The setters for finding the caller of a request, choosing the guarded requests and recognizing a retry.

use std::sync::Arc;

use bytes::Bytes;
use http::{Extensions, HeaderName, Method, Response, header, request::Parts};
use http_body::Body as HttpBody;

use crate::{
    fingerprint::Digest,
    key::{KeySyntax, Scope},
    layer::{
        IdempotencyLayer,
        request::{
            fingerprinter::Fingerprinter,
            key_source::check_key_header,
            scope::{ScopeSource, erase_body},
        },
    },
    run::Function,
};

/// Other ways to say whose key a request carries. If you call several setters for the scope, the last one applies. See the
/// [guide](crate::guide::tenants).
impl<S> IdempotencyLayer<S> {
    /// Sets the owner of a key to the browser that has the cookie with this name, so it also works for guests. A
    /// request without the cookie is refused with 401. Default: no scope.
    ///
    /// Set the cookie to a random value, such as a UUID, when you show a [form](Self::form). Anyone who knows the value
    /// counts as that browser. Do not use the cookie of a session: it changes at login, and under a new scope the same
    /// key runs again. The scope is `cookie/` and the SHA-256 digest of the value in hexadecimal digits.
    #[must_use]
    pub fn scope_cookie(self, name: &str) -> Self {
        let start = format!("{name}=");
        self.scope(move |head| {
            let lines = head.headers.get_all(header::COOKIE).iter();
            let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
            let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(start.as_bytes()))?;
            (!value.is_empty()).then(|| Scope::new(format!("cookie/{}", Digest::of(value).digits(64))))
        })
    }

    /// Sets the owner of a key as [`scope`](Self::scope) does, with an async function that authenticates the caller.
    /// Default: no scope.
    ///
    /// The function gets a copy of the request's head (method, URI, headers and extensions). It runs before the body is
    /// read, and before every run and every replay, so a caller who has lost a token or a permission gets no stored
    /// response. If it returns a response as its error, the client gets that response, and no record is read or
    /// written. The store is not touched either if the function panics, or if the client disconnects while it runs.
    ///
    /// A request that the layer does not guard, such as a GET, passes without this function. So keep the check in the
    /// handler too.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use axum::{http::StatusCode, response::IntoResponse};
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore, Scope};
    /// # struct User { id: u64, may_pay: bool }
    /// # async fn authenticate(_: &http::HeaderMap) -> Option<User> { None }
    ///
    /// let layer =
    ///     IdempotencyLayer::new(MemoryStore::new()).recommended().scope_async(async |head| {
    ///         match authenticate(&head.headers).await {
    ///             Some(user) if user.may_pay => Ok(Scope::new(user.id.to_string())),
    ///             Some(_) => Err(StatusCode::FORBIDDEN.into_response()),
    ///             None => Err(StatusCode::UNAUTHORIZED.into_response()),
    ///         }
    ///     });
    /// # }
    /// ```
    #[must_use]
    pub fn scope_async<F, B>(self, scope: impl FnOnce(Parts) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Scope, Response<B>>> + Send + 'static,
        B: HttpBody<Data = Bytes> + Send + 'static,
    {
        self.scope_source(ScopeSource::Async(Function(Arc::new(move |head| {
            let found = scope.clone()(head);
            Box::pin(async move {
                match found.await {
                    Ok(scope) => Ok((scope, Extensions::new())),
                    Err(rejection) => Err(erase_body(rejection)),
                }
            })
        }))))
    }
}

/// Which requests are guarded, and how the layer recognizes a retry.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use http::{HeaderName, Method};
/// use tower_idempotency::{Fingerprinter, IdempotencyLayer, MemoryStore};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .methods([Method::POST, Method::DELETE])
///     .key_headers([HeaderName::from_static("x-request-id")])
///     .require_key()
///     .fingerprint(Fingerprinter::new().canonical_json())
///     .request_limit(64 * 1024);
/// # }
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the guarded methods. Default: POST and PATCH. Add PUT or DELETE if their handlers are not safe to repeat,
    /// such as one that refunds. The layer logs the first key that it ignores for each of these methods.
    ///
    /// # Panics
    ///
    /// Panics if the list is empty.
    #[must_use]
    #[track_caller]
    pub fn methods(self, methods: impl IntoIterator<Item = Method>) -> Self {
        let methods: Vec<_> = methods.into_iter().collect();
        assert!(!methods.is_empty(), "an idempotency layer needs at least one method to guard");
        self.set(|options| &mut options.own.methods, methods)
    }

    /// Sets the request headers that can carry the key. Default: `Idempotency-Key` and `X-Idempotency-Key`, because
    /// Go's `net/http` repeats a POST by itself if it has either of them.
    ///
    /// A key counts as the same in each of these headers. A request with different keys in them is refused with 400.
    ///
    /// # Panics
    ///
    /// Panics if the list is empty, or if a header has another meaning in HTTP, such as `Content-Type` or
    /// `Authorization`.
    #[must_use]
    #[track_caller]
    pub fn key_headers(self, names: impl IntoIterator<Item = HeaderName>) -> Self {
        let headers = Vec::from_iter(names);
        for name in &headers {
            check_key_header(name);
        }
        assert!(!headers.is_empty(), "an idempotency layer needs at least one header for the key");
        self.change(|options| (options.own.key_headers, options.own.key_source) = (Some(headers), None))
    }

    /// Sets which keys are accepted. Default: [`KeySyntax::new()`]: quoted or bare, at most 255 characters.
    #[must_use]
    pub fn key_syntax(self, syntax: KeySyntax) -> Self {
        self.set(|options| &mut options.key_syntax, syntax)
    }

    /// Gives each request without a key a random one, so a handler that needs an [`Attempt`](crate::Attempt) or a
    /// transaction can serve it too. Default: off. [`require_key`](Self::require_key) takes precedence.
    ///
    /// **A retry of such a request runs again.** In all other respects it is guarded, so it needs the store, it needs a
    /// [scope](Self::scope) if the layer has one, and the limits apply to it. Its key begins with `keyless-`. Its
    /// response is kept for at most 5 minutes. If it is left [half done](crate::guide::recovery), its record is kept as
    /// long as that of a request with a key.
    #[must_use]
    pub fn guard_keyless(self) -> Self {
        self.change(|options| options.guard_keyless = true)
    }

    /// Sets which parts of a request must be equal in a retry. Default: method, path and query, `Content-Type` and
    /// body, and the credentials while no scope is set; see [`Fingerprinter`].
    #[must_use]
    pub fn fingerprint(self, fingerprinter: Fingerprinter) -> Self {
        self.change(|options| options.own.fingerprints.push(fingerprinter))
    }

    /// Sets the maximum size of a request body in bytes. A larger request with a key is refused with 413. Default:
    /// 2 MiB (2,097,152), as in axum. If you raise the limit of your framework, raise this one too.
    ///
    /// Over HTTP/1, the layer first discards up to 8 MiB beyond the limit, for at most 10 s. Otherwise a client that is
    /// still sending would see a reset instead of the response.
    #[must_use]
    pub fn request_limit(self, bytes: usize) -> Self {
        self.set(|options| &mut options.request_limit, bytes)
    }
}
