//! Finds out whose key a request carries.

use std::{
    pin::{Pin, pin},
    sync::Arc,
};

use bytes::Bytes;
use http::{Extensions, Method, Response, header, request::Parts};
use http_body::Body as HttpBody;
use http_body_util::BodyExt;

use crate::{
    fingerprint::Digest,
    key::Scope,
    layer::{IdempotencyLayer, config::Config, framing::frame, outcome::Outcome, preset::grpc, upload::discard},
    observe,
    reject::Rejection,
    run::Function,
};

/// The scope function of a layer.
#[derive(Debug, Clone)]
pub(crate) enum ScopeSource {
    Head(Function<OfHead>),
    Async(Function<Authenticate>),
    #[cfg(feature = "actix-web")]
    Actix(super::actix::ActixScope),
}

type OfHead = dyn Fn(&Parts) -> Option<Scope> + Send + Sync;

/// Gets a copy of the head. Returns the extensions that the request gets, with a [`Caller`], or the application's
/// refusal.
type Authenticate =
    dyn Fn(Parts) -> Pin<Box<dyn Future<Output = Result<Extensions, Response<Bytes>>> + Send>> + Send + Sync;

/// In the extensions of a request, what a scope function has returned before the body was read.
#[derive(Clone)]
pub(super) struct Caller(pub(super) Scope);

/// Whose key a request carries. If you call several setters for the scope, the last one applies. See the
/// [guide](crate::guide::tenants).
impl<S> IdempotencyLayer<S> {
    /// Sets the owner of a key, such as a tenant, an account or a user. If the function returns `None` or an empty
    /// scope, the request is refused with 401. Default: all requests share one scope, and the credentials are part of
    /// the fingerprint.
    ///
    /// Without a scope, no caller gets the response of a caller with other credentials. But if two callers use the same
    /// key, the second one is refused as a mismatch. So is a retry after a token or cookie has changed; see
    /// [`Fingerprinter`](crate::Fingerprinter). If your callers may share their keys, return the same scope for every
    /// request.
    ///
    /// Use only what your authentication has verified in a layer outside of this one, never what the client merely
    /// claims. If you authenticate in an extractor or a handler, use `scope_from` (axum), `actix_scope_from` or
    /// [`scope_async`](Self::scope_async).
    #[must_use]
    pub fn scope(self, scope: impl Fn(&Parts) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.scope_source(ScopeSource::Head(Function(Arc::new(scope))))
    }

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
        self.authenticate(move |head| {
            let found = scope.clone()(head);
            async move { found.await.map(|scope| (scope, Extensions::new())) }
        })
    }

    /// The same with a function that also returns extensions for the handler.
    pub(super) fn authenticate<F, B>(self, scope: impl Fn(Parts) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(Scope, Extensions), Response<B>>> + Send + 'static,
        B: HttpBody<Data = Bytes> + Send + 'static,
    {
        self.scope_source(ScopeSource::Async(Function(Arc::new(move |head| {
            let found = scope(head);
            Box::pin(async move {
                let (head, body) = match found.await {
                    Ok((scope, mut extensions)) => {
                        extensions.insert(Caller(scope));
                        return Ok(extensions);
                    }
                    Err(refusal) => refusal.into_parts(),
                };
                // If the body breaks off, the status still refuses the request.
                let data = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                Err(Response::from_parts(head, data))
            })
        }))))
    }

    pub(super) fn scope_source(self, source: ScopeSource) -> Self {
        self.set(|config| (config.scope, config.has_replaced_scope) = (Some(source), false))
    }
}

impl ScopeSource {
    /// Returns the scope of a request. An async function has run before.
    pub(super) fn of(&self, head: &Parts) -> Result<Scope, Rejection> {
        let scope = match self {
            Self::Head(scope) => (scope.0)(head),
            _ => head.extensions.get::<Caller>().map(|caller| caller.0.clone()),
        };
        // An empty scope identifies no caller.
        scope.filter(|scope| !scope.is_empty()).ok_or(Rejection::UnknownCaller)
    }
}

/// Runs an async scope function. Returns the body, which is still unread, or the application's refusal.
pub(super) async fn authenticate<B: HttpBody<Data = Bytes>>(
    config: &Config,
    head: &mut Parts,
    body: B,
) -> Result<B, Response<Bytes>> {
    let Some(ScopeSource::Async(scope)) = &config.scope else { return Ok(body) };
    let (mut refusal, data) = match (scope.0)(head.clone()).await {
        Ok(extensions) => {
            head.extensions.extend(extensions);
            return Ok(body);
        }
        Err(mut refusal) => {
            if config.preset.is_grpc() {
                grpc::refuse_caller(&mut refusal);
            }
            refusal.into_parts()
        }
    };
    observe::set_outcome(observe::Outcome::Refused(Rejection::UnknownCaller.name()));
    discard(head, pin!(body), config.request_limit).await;
    // Another idempotency layer around this one must not store it.
    refusal.extensions.insert(Outcome::NothingDone);
    let data = frame(&mut refusal, data, head.method == Method::HEAD);
    Err(Response::from_parts(refusal, data))
}
