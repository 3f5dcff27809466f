//! Adapts the layer to axum, actix-web and utoipa.

#[cfg(feature = "actix-web")]
pub(crate) mod actix;
#[cfg(feature = "axum")]
pub(crate) mod axum;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(crate) mod errors;
#[cfg(feature = "utoipa")]
mod openapi;
