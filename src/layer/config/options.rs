//! The options of a layer as its setters have recorded them, before any default applies.
//!
//! Many defaults depend on a setter that may be called later. For example, the *preset* `grpc`, a ready-made
//! configuration for that protocol, raises the default of `request_limit`. So an option that the user has not set stays
//! empty here, and `resolve` fills it in.

use std::time::Duration;

use crate::{
    key::{KeySyntax, Profile},
    layer::config::{
        preset::{Preset, Replaceable},
        rules::{Customize, Rules},
    },
    options::RunOptions,
    run::{Function, Recovery},
};

/// Creates a recovery, which finishes interrupted requests in the background. It needs the layer's final rules, because
/// they decide how its response is stored.
pub(crate) type CreateRecovery = dyn Fn(Rules) -> Recovery + Send + Sync;

/// What the user has set on a layer. A field without a comment holds the value of the setter with the same name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    /// The options that are not about HTTP, such as timeouts. `Once`, the API for jobs and messages, has them too.
    pub(crate) run: RunOptions,
    /// The preset, of which a layer has at most one.
    pub(crate) preset: Option<Preset>,
    /// The options that were set before the preset, which may replace them.
    pub(crate) before_preset: Replaceable,
    /// The options that were set after the preset, or on a layer without one. They override the preset.
    pub(crate) after_preset: Replaceable,
    pub(crate) key_syntax: Option<KeySyntax>,
    pub(crate) require_key: bool,
    pub(crate) guard_keyless: bool,
    pub(crate) request_limit: Option<usize>,
    pub(crate) response_time: Option<Duration>,
    pub(crate) stream_grace_period: Option<Duration>,
    pub(crate) profile: Option<Profile>,
    pub(crate) rejection_response: Option<Function<Customize>>,
    /// One entry for each call of `recover`, `recover_from` or `actix_recover_from`.
    pub(crate) recover: Vec<Function<CreateRecovery>>,
}
