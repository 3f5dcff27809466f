use tower_idempotency::{IdempotencyLayer, Scope};

pub fn per_team<S>(webhook: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    webhook.scope(|head| {
        let team = head.uri.path().rsplit('/').next()?;
        Some(Scope::new(format!("webhook/github/{team}")))
    })
}
