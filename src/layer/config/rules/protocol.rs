//! The ways in which the layer behaves differently for webhooks, gRPC, HTML forms and the Agentic Commerce Protocol.
//!
//! The user chooses one of these protocols with a *preset*, such as `IdempotencyLayer::webhook`, which fills in a
//! [`Protocol`]. The default value stands for an ordinary HTTP API. The rest of the layer reads these fields, and never
//! asks which preset has set them.

use http::StatusCode;

use crate::{key::Scope, layer::protocols::webhook::Verifier};

/// The rules of a preset's protocol. No setter changes them, so no setter can disable the signature check.
#[derive(Debug, Clone, Default)]
pub(crate) struct Protocol {
    /// The rules for webhook deliveries, if the layer receives webhooks.
    pub(crate) webhook: Option<WebhookRules>,
    /// Whether the same idempotency key on two paths names two different requests.
    pub(crate) scope_has_path: bool,
    /// Whether each response repeats the key and the `Request-Id` of its request.
    pub(crate) echoes_key: bool,
    /// Whether a request is invalid unless its content type is JSON.
    pub(crate) needs_json: bool,
    /// The statuses after which the protocol's senders stop retrying.
    pub(crate) final_statuses: FinalStatuses,
    /// Whether the code in `grpc-status` counts in place of the HTTP status.
    pub(crate) reads_grpc_status: bool,
    /// Whether a 503 may come from a downstream call that took effect. It then does not prove that nothing was done, so
    /// the layer must not forget the key.
    pub(crate) distrusts_503: bool,
    /// Whether a request may be a double click, or a resubmission after the Back button.
    pub(crate) serves_browsers: bool,
    /// Whether a second click with other values gets the response of the first.
    pub(crate) replays_changed_forms: bool,
    pub(crate) rejection_format: RejectionFormat,
}

/// The rules for webhooks: each request is a signed delivery, and its key is the event's ID.
#[derive(Debug, Clone)]
pub(crate) struct WebhookRules {
    /// Checks the signature of a delivery.
    pub(crate) verify: Verifier,
    /// The namespace of the events' IDs in the store, which names the sender and the endpoint.
    pub(crate) endpoint: Scope,
}

/// The statuses after which a sender stops retrying. A response with any other status is not stored by default, because
/// the retry has to reach the handler.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum FinalStatuses {
    /// Ordinary clients.
    #[default]
    All,
    /// Clients of the Agentic Commerce Protocol.
    AllBut5xx,
    /// Senders of webhooks.
    Only2xx,
}

/// The format of the responses with which the layer rejects a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RejectionFormat {
    /// A problem document (RFC 9457).
    #[default]
    Problem,
    /// A problem document for a webhook's sender, which reads only the status. If an event was processed but its
    /// response was not kept, the sender gets a success instead, so that it stops redelivering.
    ProblemOrSuccess,
    /// The JSON error of the Agentic Commerce Protocol.
    FlatJson,
    /// A gRPC status, in the wire format of the request.
    GrpcStatus,
    /// A page for the user of a browser.
    Html,
}

impl FinalStatuses {
    /// Returns whether the sender stops retrying after this status.
    pub(crate) fn contains(self, status: StatusCode) -> bool {
        match self {
            Self::All => true,
            Self::AllBut5xx => !status.is_server_error(),
            Self::Only2xx => status.is_success(),
        }
    }
}
