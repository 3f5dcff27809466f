//! The setters that choose a preset: webhooks, forms, gRPC and agentic commerce.

use std::{mem, sync::Arc};

use bytes::Bytes;
use http::request;
use tower::BoxError;

use crate::{
    key::Scope,
    layer::{
        IdempotencyLayer,
        config::{preset::Preset, rules::WebhookRules},
        protocols::webhook::Verifier,
        request::{key_source::KeySource, scope::ScopeSource},
    },
    observe,
    run::Function,
};

/// Presets for senders with rules of their own. The guide has pages on
/// [webhooks](crate::guide::webhooks), [forms](crate::guide::forms) and [gRPC](crate::guide::grpc).
impl<S> IdempotencyLayer<S> {
    /// Sets the layer up to receive webhooks. Default: no preset.
    ///
    /// `scope` names the sender and the endpoint, and `id` says where the ID of an event is. `verify` gets the
    /// request's head and its raw body, and returns whether the signature is valid. It runs first, so a forged delivery
    /// gets [400](crate::Rejection::BadSignature) and can neither use up an ID nor read a response. If the check
    /// needs the network, use [`webhook_async`](Self::webhook_async).
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use axum::{Router, routing::post};
    /// use tower_idempotency::{IdempotencyLayer, KeySource, MemoryStore};
    /// # fn has_valid_signature(_: &http::HeaderMap, _: &[u8]) -> bool { false }
    ///
    /// // The bank sends `{"id": "evt_1", …}`. Check its signature with the bank's library.
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).webhook(
    ///     "webhook/bank",
    ///     KeySource::json("/id"),
    ///     |head, body| has_valid_signature(&head.headers, body),
    /// );
    ///
    /// let receive = post(async |event: String| println!("received once: {event}"));
    /// let app: Router = Router::new().route("/webhooks/bank", receive).route_layer(layer);
    /// # }
    /// ```
    ///
    /// The preset applies these rules:
    ///
    /// * POST, PUT, PATCH and DELETE are guarded. **Other methods pass unverified.**
    /// * Deliveries with the same scope and ID are the same event, whatever their path, headers and body. So the ID has
    ///   to name the event, not its object, and no other layer on the store may use this scope. If one route serves
    ///   several tenants, set a [`scope`](Self::scope) afterwards. For a batch of events, use [`Once`](crate::Once).
    /// * An ID may have any length and any characters. A verified delivery without one, such as a handshake, reaches
    ///   the handler unguarded, unless you set [`require_key`](Self::require_key) or
    ///   [`guard_keyless`](Self::guard_keyless).
    /// * Only a 2xx response is stored. After any other response, the next delivery runs the handler again.
    /// * A duplicate of a finished event gets 2xx. While the event is running, a duplicate waits for up to 10 s, unless
    ///   you have set a [`wait`](Self::wait). If the event has not finished by then, the duplicate gets 503, because
    ///   the run may still fail and some senders repeat no 4xx. So does an event whose outcome is unknown.
    /// * The [`retention`](Self::retention) is raised to 35 days, and the default
    ///   [`request_limit`](Self::request_limit) to 2 MiB.
    ///
    /// Options that you set afterwards take precedence. The exception is a fingerprinter that sets only
    /// [`semantic`](crate::Fingerprinter::semantic), which is ignored, because it would refuse redeliveries that the preset
    /// accepts.
    ///
    /// # Panics
    ///
    /// Panics if the scope is empty, if the layer already has a preset, or if `id` is a header that
    /// [`key_source`](Self::key_source) refuses.
    #[must_use]
    #[track_caller]
    pub fn webhook(
        self,
        scope: impl Into<Scope>,
        id: KeySource,
        verify: impl Fn(&request::Parts, &Bytes) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.deliveries(scope.into(), id, Verifier::Sync(Function(Arc::new(verify))))
    }

    /// Sets the layer up as [`webhook`](Self::webhook) does, with a signature check that needs the network, for example
    /// to download the sender's certificate. Default: no preset.
    ///
    /// `verify` returns `Ok(false)` for a forgery, and `Err` if it cannot tell right now. The error is logged, and the
    /// delivery gets 503, so its sender tries again. Anyone can make `verify` run, so give its calls a time limit, and
    /// download only from the sender's own hosts.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{IdempotencyLayer, KeySource, MemoryStore};
    /// # async fn cached_certificate() -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
    /// # fn is_signed(_: &[u8], _: &http::HeaderMap, _: &[u8]) -> bool { false }
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).webhook_async(
    ///     "webhook/mail",
    ///     KeySource::json("/MessageId"),
    ///     async |head, body| {
    ///         let certificate = cached_certificate().await?;
    ///         Ok(is_signed(&certificate, &head.headers, &body))
    ///     },
    /// );
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// Panics as `webhook` does.
    #[must_use]
    #[track_caller]
    pub fn webhook_async<F>(
        self,
        scope: impl Into<Scope>,
        id: KeySource,
        verify: impl FnOnce(request::Parts, Bytes) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<bool, BoxError>> + Send + 'static,
    {
        let verify = Verifier::Async(Function(Arc::new(move |head, body| Box::pin(verify.clone()(head, body)))));
        self.deliveries(scope.into(), id, verify)
    }

    /// Sets the layer up for the Agentic Commerce Protocol. `caller` is a [`scope`](Self::scope) function. Default: no
    /// preset.
    ///
    /// * Each POST needs an `Idempotency-Key`, which is taken as it is and repeated in the response.
    /// * A key belongs to a caller and a path. Its scope is the path, a space and the caller.
    /// * Only the [meaning of the body](crate::Fingerprinter::semantic_body) is compared. A mismatch gets 422.
    /// * Refusals are the protocol's flat JSON errors.
    /// * A 400 or 422 is stored even with [`recommended`](Self::recommended), because the protocol requires the first
    ///   response for an equal body. So a corrected body needs a new key.
    /// * The protocol requires `Content-Type: application/json`. A 415 for a request without it leaves the key free.
    /// * No 5xx is stored, so a retry runs. Except after a 503, the retry sees that it is attempt 2 and needs the same
    ///   body, because the first run may have charged. Respond with
    ///   [`Outcome::NothingDone`](crate::Outcome::NothingDone) to free the key for any body.
    /// * The [`retention`](Self::retention) is raised to 24 h.
    ///
    /// Options that you set afterwards take precedence. The exception is a fingerprinter that sets only
    /// [`semantic`](crate::Fingerprinter::semantic), which is ignored, because it would refuse retries that the preset
    /// accepts.
    ///
    /// # Panics
    ///
    /// Panics if the layer already has a preset.
    #[must_use]
    #[track_caller]
    pub fn agentic_commerce(self, caller: impl Fn(&request::Parts) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.preset(Preset::AgenticCommerce(ScopeSource::Head(Function(Arc::new(caller)))))
    }

    /// Sets the layer up for a gRPC server, such as tonic. The key is the metadata entry `idempotency-key`. Default: no
    /// preset.
    ///
    /// * The layer's refusals are gRPC statuses, and so are those of a [`scope_async`](Self::scope_async) function. If
    ///   a retry can help, the code is `UNAVAILABLE`, with pauses that let five attempts outlast a lease.
    /// * gRPC-Web and Connect get refusals in their own format, and a status at the end of a body counts as a trailer.
    /// * Health checks and reflection pass unguarded.
    /// * The handler's gRPC code is treated like [the corresponding HTTP status](crate::guide::grpc#what-is-stored), also by
    ///   the rules of [`recommended`](Self::recommended). So `UNAVAILABLE` and `RESOURCE_EXHAUSTED` are not stored.
    /// * If an error is in the trailers, an [`outcome`](Self::outcome) function is called a second time, with the
    ///   trailers among the headers.
    /// * The default [`request_limit`](Self::request_limit) is raised to a message of 4 MiB, as in gRPC.
    ///
    /// # Panics
    ///
    /// Panics if the layer already has a preset.
    #[must_use]
    #[track_caller]
    pub fn grpc(self) -> Self {
        self.preset(Preset::Grpc)
    }

    /// Sets the layer up for HTML forms that have their key in the hidden field with this name. It includes
    /// [`recommended`](Self::recommended), so it needs a scope, such as [`scope_cookie`](Self::scope_cookie). See the
    /// [guide](crate::guide::forms). Default: no preset.
    ///
    /// * Each POST needs the field, in a body that is [URL-encoded or multipart](KeySource::form).
    /// * The second request of a double click waits, and gets the first response **with its cookies**. So put the layer
    ///   outside of your session middleware, and never let two visitors share a scope. A cookie that the browser has
    ///   changed since the first request is left out.
    /// * A second click may have other values, such as a new card token. It gets the first response too, if it arrives
    ///   while the first request runs, or loads a page within 2 s after it.
    /// * If your handler shows the form again with 400 or 422 before it has begun a step, the user can correct the form
    ///   and send it with the same key.
    /// * The layer's refusals are HTML pages that are written for people.
    /// * The default [`request_limit`](Self::request_limit) is raised to 2 MiB.
    ///
    /// Options that you set afterwards take precedence.
    ///
    /// # Panics
    ///
    /// Panics if the name is empty, or if the layer already has a preset. Without a scope, the layer panics when you
    /// add it to a router or wrap a service in it.
    #[must_use]
    #[track_caller]
    pub fn form(self, field: &str) -> Self {
        self.preset(Preset::Form(KeySource::form(field)))
    }

    #[track_caller]
    fn deliveries(self, endpoint: Scope, id: KeySource, verify: Verifier) -> Self {
        assert!(!endpoint.is_empty(), "a webhook needs a scope that names its sender and endpoint");
        id.check();
        self.preset(Preset::Webhook(WebhookRules { verify, endpoint }, id))
    }

    #[track_caller]
    fn preset(self, preset: Preset) -> Self {
        assert!(self.shared.options.preset.is_none(), "a layer can have only one preset");
        let layer = self
            .change(|options| (options.preset, options.before_preset) = (Some(preset), mem::take(&mut options.own)));
        // If the subscriber is installed later, the first request warns.
        if observe::is_heard() {
            layer.shared.warnings.of_replaced_scope(&layer.shared.rules);
        }
        layer
    }
}
