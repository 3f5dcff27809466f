//! Authentication: a request with `Authorization: Bearer sk_…` is from an account, and any other from a guest.

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, header, request::Parts},
};
use tower_idempotency::Outcome;

use crate::charges::Problem;

/// A caller with a valid API key.
pub(crate) struct Account {
    pub(crate) name: &'static str,
}

/// Returns the API key of a request, which may be invalid.
pub(crate) fn api_key(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?;
    token.starts_with("sk_").then_some(token)
}

impl<State: Sync> FromRequestParts<State> for Account {
    type Rejection = Problem;

    /// A real service would look up the API key.
    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, Problem> {
        match api_key(&head.headers) {
            Some("sk_anna" | "sk_anna_new") => Ok(Self { name: "Anna" }),
            Some("sk_bert") => Ok(Self { name: "Bert" }),
            _ => Err(Problem(
                StatusCode::UNAUTHORIZED,
                Outcome::NothingDone,
                "The API keys of this demo are sk_anna, sk_anna_new and sk_bert.",
            )),
        }
    }
}
