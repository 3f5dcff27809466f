//! Adapts the layer to other libraries, each behind its own feature.
//!
//! axum uses Tower, so `axum` only adds extractors and response types. actix-web has its own kind of middleware, which
//! `actix` implements. `errors` has the error responses that both frameworks share, and `openapi` describes the layer
//! in a utoipa document.

#[cfg(feature = "actix-web")]
pub(crate) mod actix;
#[cfg(feature = "axum")]
pub(crate) mod axum;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(crate) mod errors;
#[cfg(feature = "utoipa")]
mod openapi;
