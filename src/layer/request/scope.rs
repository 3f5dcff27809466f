//! The kinds of functions with which the user tells the layer who a request's caller is.
//!
//! Two customers may both choose the idempotency key `order-1`, and neither may get the other's response. So each key
//! belongs to a *scope*, such as a user's ID, and the user of this crate sets a function that finds it.
//!
//! A function that only looks at the request's head is called when the key is read. Every other kind has to be awaited,
//! or needs an actix-web request. `guard::read` or the actix-web middleware therefore calls it earlier, and leaves the
//! result in the request's extensions as a [`CallerScope`].

use bytes::Bytes;
use futures_util::future::BoxFuture;
#[cfg(feature = "actix-web")]
use futures_util::future::LocalBoxFuture;
use http::{Extensions, Response, request::Parts};
use http_body::Body as HttpBody;
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};

use crate::{key::Scope, reject::Rejection, run::Function};

/// The scope function of a layer.
#[derive(Debug, Clone)]
pub(crate) enum ScopeSource {
    /// A synchronous function of the request's head, as set by `scope`.
    Head(Function<ScopeOfHead>),
    /// An async function or an axum extractor, as set by `scope_async` or `scope_from`.
    Async(Function<Authenticate>),
    /// A synchronous function of an actix-web request, as set by `actix_scope`.
    #[cfg(feature = "actix-web")]
    ActixRequest(Function<ScopeOfActixRequest>),
    /// An actix-web extractor, as set by `actix_scope_from`.
    #[cfg(feature = "actix-web")]
    ActixExtractor(Function<ExtractActixScope>),
}

type ScopeOfHead = dyn Fn(&Parts) -> Option<Scope> + Send + Sync;

/// Authenticates a caller, given a copy of the request's head.
type Authenticate = dyn Fn(Parts) -> BoxFuture<'static, Authentication> + Send + Sync;

/// The caller's scope and the extensions to add to the request, or the application's rejection.
type Authentication = Result<(Scope, Extensions), Response<UnsyncBoxBody<Bytes, ()>>>;

#[cfg(feature = "actix-web")]
type ScopeOfActixRequest = dyn Fn(&actix_web::HttpRequest) -> Option<Scope> + Send + Sync;

#[cfg(feature = "actix-web")]
type ExtractActixScope =
    dyn Fn(&actix_web::HttpRequest) -> LocalBoxFuture<'static, actix_web::Result<Scope>> + Send + Sync;

/// A request extension with the result of a scope function that has run before the key is read.
#[derive(Clone)]
pub(crate) struct CallerScope(pub(crate) Scope);

impl ScopeSource {
    /// Returns whether the function is the application's own check, which rejects a caller with its own response.
    pub(crate) fn authenticates(&self) -> bool {
        match self {
            Self::Head(_) => false,
            Self::Async(_) => true,
            #[cfg(feature = "actix-web")]
            Self::ActixRequest(_) => false,
            #[cfg(feature = "actix-web")]
            Self::ActixExtractor(_) => true,
        }
    }

    /// Returns the scope of a request, or rejects the request if its caller is unknown.
    pub(crate) fn scope_of(&self, head: &Parts) -> Result<Scope, Rejection> {
        let scope = match self {
            Self::Head(function) => (function.0)(head),
            // Every other kind of function has already run.
            _ => head.extensions.get::<CallerScope>().map(|caller| caller.0.clone()),
        };

        // An empty scope identifies no caller, and is reserved for layers without a scope function.
        match scope {
            Some(scope) if !scope.is_empty() => Ok(scope),
            _ => Err(Rejection::UnknownCaller),
        }
    }
}

/// Erases the body type of the response with which an async scope function rejects a caller.
pub(crate) fn erase_body<B>(rejection: Response<B>) -> Response<UnsyncBoxBody<Bytes, ()>>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
{
    rejection.map(|body| body.map_err(drop).boxed_unsync())
}
