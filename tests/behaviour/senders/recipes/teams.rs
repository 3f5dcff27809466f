use axum::extract::OriginalUri;
use tower_idempotency::{IdempotencyLayer, Scope};

pub fn per_team<S>(
    webhook: IdempotencyLayer<S>,
    endpoint: &'static str,
    prefix: &'static str,
) -> IdempotencyLayer<S> {
    webhook.scope(move |head| {
        // Inside `nest`, `head.uri` lacks the start of the path.
        let sent = head.extensions.get::<OriginalUri>().map_or(&head.uri, |uri| &uri.0);
        let team = sent.path().strip_prefix(prefix)?.trim_start_matches('/');
        Some(Scope::new(format!("{endpoint}/{team}")))
    })
}
