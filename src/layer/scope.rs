//! The options that say whose key a request carries.

use std::sync::Arc;

use bytes::Bytes;
use http::{Extensions, Response, header, request::Parts};
use http_body::Body as HttpBody;

use crate::{
    fingerprint::Digest,
    key::Scope,
    layer::{
        IdempotencyLayer,
        caller::{ScopeSource, erase_body},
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

    pub(super) fn scope_source(self, source: ScopeSource) -> Self {
        self.set(|options| &mut options.own.scope, source)
    }
}
