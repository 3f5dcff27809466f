//! The options and rules that each preset changes.

use std::{sync::Arc, time::Duration};

use http::{HeaderName, Method};

use crate::{
    key,
    layer::{
        config::rules::{FinalStatuses, OutcomeOf, Protocol, RejectionFormat, WebhookRules},
        request::{
            fingerprinter::Fingerprinter,
            key_source::{KeySource, Place},
            scope::ScopeSource,
        },
    },
    options::{Sender, SetUp},
    run::Function,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const MIB: usize = 1024 * 1024;

/// A preset with the arguments of its setter.
#[derive(Debug, Clone)]
pub(crate) enum Preset {
    Webhook(WebhookRules, KeySource),
    AgenticCommerce(ScopeSource),
    Grpc,
    Form { field: KeySource, is_strict: bool },
}

/// What a preset changes. The default changes nothing.
#[derive(Default)]
pub(crate) struct Changes {
    /// These replace what the user has set before the preset, but not what follows it.
    pub(crate) replaced: Replaceable,
    /// Whether an earlier outcome function is dropped.
    pub(crate) drops_outcome: bool,
    /// A shorter retention is raised to this, unless it follows the preset.
    pub(crate) least_retention: Option<Duration>,
    /// The user's own wait and limit apply in any order.
    pub(crate) wait: Option<Duration>,
    pub(crate) request_limit: Option<usize>,
    pub(crate) set_up: SetUp,
    pub(crate) sender: Option<Sender>,
    pub(crate) require_key: bool,
    /// Whether a validation error must never release the key, in any mode.
    pub(crate) forbids_corrections: bool,
    pub(crate) protocol: Protocol,
}

/// The options whose effect depends on whether they are set before or after a preset. That precedence must not change,
/// because it determines the scope, the key and the fingerprint of stored records.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replaceable {
    pub(crate) methods: Option<Vec<Method>>,
    /// If this is set, the key is in these headers unless `key_source` is set too.
    pub(crate) key_headers: Option<Vec<HeaderName>>,
    pub(crate) key_source: Option<KeySource>,
    pub(crate) scope: Option<ScopeSource>,
    pub(crate) fingerprint: Option<Fingerprinter>,
    pub(crate) outcome: Option<Function<OutcomeOf>>,
    pub(crate) retention: Option<Duration>,
    pub(crate) never_replay: Vec<NeverReplay>,
}

/// A change to the headers that are not replayed.
#[derive(Debug, Clone)]
pub(crate) enum NeverReplay {
    Also(Vec<HeaderName>),
    Nothing,
    ExceptCookies,
}

impl Preset {
    pub(crate) fn changes(&self) -> Changes {
        match self.clone() {
            Self::Webhook(deliveries, id) => {
                let endpoint = deliveries.endpoint.clone();
                Changes {
                    replaced: Replaceable {
                        methods: Some(vec![Method::POST, Method::PUT, Method::PATCH, Method::DELETE]),
                        scope: Some(ScopeSource::Head(Function(Arc::new(move |_| Some(endpoint.clone()))))),
                        fingerprint: Some(Fingerprinter::nothing()),
                        ..Replaceable::with_key(id)
                    },
                    drops_outcome: true,
                    least_retention: Some(35 * DAY),
                    wait: Some(Duration::from_secs(10)),
                    sender: Some(Sender::AtLeastOnce),
                    forbids_corrections: true,
                    protocol: Protocol {
                        deliveries: Some(deliveries),
                        final_statuses: FinalStatuses::Only2xx,
                        rejection_format: RejectionFormat::ProblemOrSuccess,
                        ..Protocol::default()
                    },
                    ..Changes::default()
                }
            }
            Self::AgenticCommerce(caller) => Changes {
                replaced: Replaceable {
                    methods: Some(vec![Method::POST]),
                    scope: Some(caller),
                    fingerprint: Some(Fingerprinter::new().semantic_body()),
                    ..Replaceable::with_key(KeySource::header(key::HEADERS[0].clone()))
                },
                drops_outcome: true,
                least_retention: Some(DAY),
                sender: Some(Sender::AtLeastOnce),
                require_key: true,
                // Sections 6.2 to 6.5 of its RFC on checkouts: whatever the headers are, an equal body must get the
                // first response and another body a permanent 422. Only a 5xx is exempt, and a 401
                // says that the request was not accepted at all.
                forbids_corrections: true,
                protocol: Protocol {
                    scope_has_path: true,
                    echoes_key: true,
                    // Section 3.1. Like a request without a key, such a request is not the original one of section 6.3.
                    needs_json: true,
                    final_statuses: FinalStatuses::AllBut5xx,
                    rejection_format: RejectionFormat::FlatJson,
                    ..Protocol::default()
                },
                ..Changes::default()
            },
            Self::Grpc => Changes {
                // Five bytes precede each message.
                request_limit: Some(4 * MIB + 5),
                protocol: Protocol {
                    reads_grpc_status: true,
                    // Handlers pass on the `UNAVAILABLE` of their own calls.
                    distrusts_503: true,
                    rejection_format: RejectionFormat::GrpcStatus,
                    ..Protocol::default()
                },
                ..Changes::default()
            },
            Self::Form { field, is_strict } => Changes {
                replaced: Replaceable {
                    never_replay: vec![NeverReplay::ExceptCookies],
                    ..Replaceable::with_key(field)
                },
                set_up: SetUp::Recommended,
                require_key: true,
                protocol: Protocol {
                    serves_browsers: true,
                    replays_changed_forms: !is_strict,
                    rejection_format: RejectionFormat::Html,
                    ..Protocol::default()
                },
                ..Changes::default()
            },
        }
    }
}

impl Replaceable {
    pub(crate) fn set_key_source(&mut self, source: KeySource) {
        if let Place::Header(name) = &source.place {
            self.key_headers = Some(vec![name.clone()]);
        }
        self.key_source = Some(source);
    }

    fn with_key(source: KeySource) -> Self {
        let mut options = Self::default();
        options.set_key_source(source);
        options
    }
}
