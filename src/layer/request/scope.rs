//! The kinds of scope functions, which identify the caller of a request.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Extensions, Response, request::Parts};
use http_body::Body as HttpBody;
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};

use crate::{key::Scope, reject::Rejection, run::Function};

/// The scope function of a layer.
#[derive(Debug, Clone)]
pub(crate) enum ScopeSource {
    Head(Function<OfHead>),
    Async(Function<Authenticate>),
    #[cfg(feature = "actix-web")]
    ActixRequest(Function<OfRequest>),
    #[cfg(feature = "actix-web")]
    ActixExtractor(Function<Extract>),
}

type OfHead = dyn Fn(&Parts) -> Option<Scope> + Send + Sync;

/// Gets a copy of the head. Returns the scope and the extensions that the request gets, or the application's rejection.
type Authenticate = dyn Fn(Parts) -> BoxFuture<'static, Authenticated> + Send + Sync;
type Authenticated = Result<(Scope, Extensions), Response<UnsyncBoxBody<Bytes, ()>>>;

#[cfg(feature = "actix-web")]
type OfRequest = dyn Fn(&actix_web::HttpRequest) -> Option<Scope> + Send + Sync;

#[cfg(feature = "actix-web")]
type Extract = dyn Fn(&actix_web::HttpRequest) -> futures_util::future::LocalBoxFuture<'static, actix_web::Result<Scope>>
    + Send
    + Sync;

/// In the extensions of a request, what a scope function has returned before the body was read.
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

    /// Returns the scope of a request. An async function has run before.
    pub(crate) fn of(&self, head: &Parts) -> Result<Scope, Rejection> {
        let scope = match self {
            Self::Head(scope) => (scope.0)(head),
            _ => head.extensions.get::<CallerScope>().map(|caller| caller.0.clone()),
        };
        // An empty scope identifies no caller.
        scope.filter(|scope| !scope.is_empty()).ok_or(Rejection::UnknownCaller)
    }
}

/// Erases the body type of the application's rejection.
pub(crate) fn erase_body<B>(rejection: Response<B>) -> Response<UnsyncBoxBody<Bytes, ()>>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
{
    rejection.map(|body| body.map_err(drop).boxed_unsync())
}
