//! The *presets*: ready-made configurations for webhooks, the Agentic Commerce Protocol, gRPC and HTML forms.
//!
//! For example, a webhook has no `Idempotency-Key` header, and its sender redelivers it for days. So that preset takes
//! the event's ID as the key, and remembers it for longer. A preset's setter only records a [`Preset`]. `resolve` asks
//! it for its [`PresetOptions`], and combines them with the options of the user.
//!
//! The options use these terms:
//!
//! * The *scope* is the caller that a key belongs to, so that two callers can use the same key.
//! * The *fingerprint* is a hash of the parts of a request that a retry has to repeat.
//! * A *replay* is the stored response that a retry gets, and the *retention* is how long that response is kept.

use std::{sync::Arc, time::Duration};

use http::{HeaderName, Method};

use crate::{
    key,
    layer::{
        config::rules::{FinalStatuses, OutcomeOf, Protocol, RejectionFormat, WebhookRules},
        request::{
            fingerprinter::Fingerprinter,
            key_source::{KeyLocation, KeySource},
            scope::ScopeSource,
        },
    },
    options::{Sender, SetUp},
    run::Function,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The largest body of a unary gRPC call: a message of 4 MiB, which is gRPC's own limit, and its five-byte prefix.
const GRPC_REQUEST_LIMIT: usize = 4 * 1024 * 1024 + 5;

/// A preset with the arguments of its setter.
#[derive(Debug, Clone)]
pub(crate) enum Preset {
    /// Signed webhooks, and the location of an event's ID.
    Webhook(WebhookRules, KeySource),
    /// The Agentic Commerce Protocol, and the function that identifies the caller.
    AgenticCommerce(ScopeSource),
    /// gRPC, gRPC-Web and Connect.
    Grpc,
    /// HTML forms with their key in `field`. A strict form rejects a second click that has other values.
    Form { field: KeySource, is_strict: bool },
}

/// The options and rules that a preset chooses. The default value stands for a layer without a preset.
#[derive(Default)]
pub(super) struct PresetOptions {
    /// Options that replace those that the user has set before the preset, but not those set after it.
    pub(super) replacements: Replaceable,
    /// Whether an outcome function that was set before the preset is ignored.
    pub(super) ignores_earlier_outcome: bool,
    /// The minimum retention. Only a retention that is set after the preset can be shorter.
    pub(super) min_retention: Option<Duration>,
    /// How long a duplicate waits, unless the user sets `wait` before or after the preset.
    pub(super) default_wait: Option<Duration>,
    /// The largest request body, unless the user sets `request_limit` before or after the preset.
    pub(super) default_request_limit: Option<usize>,
    /// The group of defaults that the preset includes, such as `recommended`. The user can only choose a stronger one.
    pub(super) min_set_up: SetUp,
    /// Who sends the requests, if that is not an ordinary client.
    pub(super) sender: Option<Sender>,
    /// Whether a request without a key is rejected.
    pub(super) require_key: bool,
    /// Whether a validation error must never free the key for a corrected request, as `recommended` would let it.
    pub(super) forbids_corrections: bool,
    /// The rules that no setter can change.
    pub(super) protocol: Protocol,
}

/// The options whose effect depends on whether they are set before or after a preset.
///
/// That precedence must not change. It determines under which scope, key and fingerprint a response is stored, so a
/// retry after an upgrade would otherwise miss its response, or be rejected.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replaceable {
    pub(crate) methods: Option<Vec<Method>>,
    /// The headers that carry the key, unless `key_source` is set too.
    pub(crate) key_headers: Option<Vec<HeaderName>>,
    pub(crate) key_source: Option<KeySource>,
    pub(crate) scope: Option<ScopeSource>,
    pub(crate) fingerprint: Option<Fingerprinter>,
    pub(crate) outcome: Option<Function<OutcomeOf>>,
    pub(crate) retention: Option<Duration>,
    /// The changes to the list of headers that a replay omits, in the order in which they were made.
    pub(crate) never_replay: Vec<NeverReplay>,
}

/// A change to the list of headers that a replay omits. At first, that list contains only `Set-Cookie`.
#[derive(Debug, Clone)]
pub(crate) enum NeverReplay {
    /// Adds these headers to the list.
    Also(Vec<HeaderName>),
    /// Empties the list.
    Nothing,
    /// Removes `Set-Cookie` from the list.
    ExceptCookies,
}

impl Preset {
    /// Returns the options and rules that this preset chooses.
    pub(super) fn options(&self) -> PresetOptions {
        match self.clone() {
            Self::Webhook(webhook, event_id) => PresetOptions::webhook(webhook, event_id),
            Self::AgenticCommerce(caller) => PresetOptions::agentic_commerce(caller),
            Self::Grpc => PresetOptions::grpc(),
            Self::Form { field, is_strict } => PresetOptions::form(field, is_strict),
        }
    }
}

impl PresetOptions {
    fn webhook(webhook: WebhookRules, event_id: KeySource) -> Self {
        let endpoint = webhook.endpoint.clone();
        let endpoint_scope = ScopeSource::Head(Function(Arc::new(move |_| Some(endpoint.clone()))));

        Self {
            replacements: Replaceable {
                methods: Some(vec![Method::POST, Method::PUT, Method::PATCH, Method::DELETE]),
                scope: Some(endpoint_scope),
                // Some senders change the body when they redeliver an event.
                fingerprint: Some(Fingerprinter::nothing()),
                ..Replaceable::with_key_source(event_id)
            },
            ignores_earlier_outcome: true,
            min_retention: Some(35 * DAY),
            default_wait: Some(Duration::from_secs(10)),
            sender: Some(Sender::AtLeastOnce),
            forbids_corrections: true,
            protocol: Protocol {
                webhook: Some(webhook),
                final_statuses: FinalStatuses::Only2xx,
                rejection_format: RejectionFormat::ProblemOrSuccess,
                ..Protocol::default()
            },
            ..Self::default()
        }
    }

    /// Returns the options for the Agentic Commerce Protocol. The section numbers refer to its RFC on checkouts.
    fn agentic_commerce(caller: ScopeSource) -> Self {
        let key_header = KeySource::header(key::HEADERS[0].clone());

        Self {
            replacements: Replaceable {
                methods: Some(vec![Method::POST]),
                scope: Some(caller),
                fingerprint: Some(Fingerprinter::new().semantic_body()),
                ..Replaceable::with_key_source(key_header)
            },
            ignores_earlier_outcome: true,
            min_retention: Some(DAY),
            sender: Some(Sender::AtLeastOnce),
            require_key: true,
            // Sections 6.2 to 6.5: whatever the headers are, an equal body must get the first response, and another
            // body a permanent 422. Only a 5xx is exempt, and a 401, which says that the request was never accepted.
            forbids_corrections: true,
            protocol: Protocol {
                scope_has_path: true,
                echoes_key: true,
                // Section 3.1 requires JSON. A request of another type is invalid, like one without a key. It does not
                // count as the "original request" of section 6.3, so the client may correct it under the same key.
                needs_json: true,
                final_statuses: FinalStatuses::AllBut5xx,
                rejection_format: RejectionFormat::FlatJson,
                ..Protocol::default()
            },
            ..Self::default()
        }
    }

    fn grpc() -> Self {
        Self {
            default_request_limit: Some(GRPC_REQUEST_LIMIT),
            protocol: Protocol {
                reads_grpc_status: true,
                // Handlers pass on the `UNAVAILABLE` of their own calls, which may have taken effect.
                distrusts_503: true,
                rejection_format: RejectionFormat::GrpcStatus,
                ..Protocol::default()
            },
            ..Self::default()
        }
    }

    fn form(field: KeySource, is_strict: bool) -> Self {
        Self {
            replacements: Replaceable {
                // After a double click, the browser uses only the second response, so the replay needs the cookies.
                never_replay: vec![NeverReplay::ExceptCookies],
                ..Replaceable::with_key_source(field)
            },
            min_set_up: SetUp::Recommended,
            require_key: true,
            protocol: Protocol {
                serves_browsers: true,
                replays_changed_forms: !is_strict,
                rejection_format: RejectionFormat::Html,
                ..Protocol::default()
            },
            ..Self::default()
        }
    }
}

impl Replaceable {
    fn with_key_source(source: KeySource) -> Self {
        let mut options = Self::default();
        options.set_key_source(source);
        options
    }

    /// Sets where the key is read from.
    pub(crate) fn set_key_source(&mut self, source: KeySource) {
        // The layer decides by `key_headers` whether a request has a key, before it asks the source.
        if let KeyLocation::Header(name) = &source.place {
            self.key_headers = Some(vec![name.clone()]);
        }
        self.key_source = Some(source);
    }
}
