//! The options for senders with rules of their own: keys in the body, webhooks and other protocols.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, request};

use crate::{
    key::{self, Scope},
    layer::{
        IdempotencyLayer,
        fingerprinter::Fingerprinter,
        key_source::{KeySource, Place},
        preset::Preset,
    },
    observe,
    run::Function,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Senders with rules of their own. The [guide](crate::guide::senders) has examples.
impl<S> IdempotencyLayer<S> {
    /// Sets where the key is. This and [`key_headers`](Self::key_headers) replace each other. Default: none, so the key
    /// is in the key headers.
    ///
    /// Unless the source is a header, the layer reads the body of every request with a guarded method, so the
    /// [`request_limit`](Self::request_limit) also applies to those without a key. The length and UUID rules of
    /// [`key_syntax`](Self::key_syntax) apply to every source.
    ///
    /// # Panics
    ///
    /// Panics if the source is a header that `key_headers` would refuse.
    #[must_use]
    #[track_caller]
    pub fn key_source(mut self, source: KeySource) -> Self {
        if let Place::Header(name) = &source.place {
            self = self.key_headers([name.clone()]);
        }
        self.set(|config| config.key_source = Some(source))
    }

    /// Sets the layer up to receive webhooks. Default: no preset.
    ///
    /// `scope` names the sender and the endpoint, and `id` says where the ID of an event is. `verify` gets the head and
    /// the raw body, and returns whether the signature is valid. It runs first, so a forged delivery gets
    /// [400](crate::Rejection::BadSignature) and can neither use up an ID nor read a response.
    ///
    /// * POST, PUT, PATCH and DELETE are guarded and need an ID. **Other methods pass unverified.**
    /// * Deliveries with the same scope and ID are the same event, whatever their path, headers and body. So no other
    ///   layer on the store may use this scope.
    /// * Only 2xx is final. After any other response, the next delivery runs.
    /// * A duplicate of a finished event gets 2xx. While the event is running, a duplicate waits for up to 10 s, unless
    ///   you have set a [`wait`](Self::wait). Then it gets 409, because the run may still fail.
    /// * The [`retention`](Self::retention) is raised to 35 days.
    ///
    /// Options that you set afterwards take precedence.
    ///
    /// # Panics
    ///
    /// Panics if the scope is empty, if the layer already has a preset, or if [`key_source`](Self::key_source) does.
    #[must_use]
    #[track_caller]
    pub fn webhook(
        mut self,
        scope: impl Into<Scope>,
        id: KeySource,
        verify: impl Fn(&request::Parts, &Bytes) -> bool + Send + Sync + 'static,
    ) -> Self {
        let scope = scope.into();
        assert!(!scope.is_empty(), "a webhook needs a scope that names its sender and endpoint");
        self.engine_mut().policy.wait.get_or_insert(Duration::from_secs(10));
        self.preset(Preset::Webhook(Function(Arc::new(verify))), 35 * DAY, move |_| Some(scope.clone()))
            .methods([Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
            .key_source(id)
            .fingerprint(Fingerprinter::nothing())
    }

    /// Sets the layer up for the Agentic Commerce Protocol. `caller` is a [`scope`](Self::scope) function. Default: no
    /// preset.
    ///
    /// * Each POST needs an `Idempotency-Key`, which is taken as it is and repeated in the response.
    /// * A key belongs to a caller and a path. Its scope is the path, a space and the caller.
    /// * Only the [meaning of the body](Fingerprinter::semantic_body) is compared. A mismatch gets 422.
    /// * Refusals are the protocol's flat JSON errors.
    /// * No 5xx is stored, so a retry runs. Except after a 503, it sees that it is attempt 2 and needs the same body,
    ///   because the first run may have charged. Respond with [`Outcome::NothingDone`](crate::Outcome::NothingDone) to free the key for any body.
    /// * The [`retention`](Self::retention) is raised to 24 h.
    ///
    /// Options that you set afterwards take precedence.
    ///
    /// # Panics
    ///
    /// Panics if the layer already has a preset.
    #[must_use]
    #[track_caller]
    pub fn agentic_commerce(self, caller: impl Fn(&request::Parts) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.preset(Preset::AgenticCommerce, DAY, caller)
            .methods([Method::POST])
            .key_source(KeySource::header(key::HEADERS[0].clone()))
            .fingerprint(Fingerprinter::new().semantic_body())
    }

    #[track_caller]
    fn preset(
        self,
        preset: Preset,
        least_retention: Duration,
        scope: impl Fn(&request::Parts) -> Option<Scope> + Send + Sync + 'static,
    ) -> Self {
        assert!(self.shared.config.preset.is_none(), "a layer can have only one preset");
        let retention = self.shared.engine.policy.retention.max(least_retention);
        let has_scope = self.shared.config.scope.is_some();
        let layer = self.scope(scope).retention(retention).require_key();
        let layer =
            layer.set(|config| (config.preset, config.outcome, config.has_replaced_scope) = (preset, None, has_scope));
        // If the subscriber is installed later, the first request warns.
        if has_scope && observe::is_heard() {
            layer.shared.warn_of_replaced_scope();
        }
        layer
    }
}
