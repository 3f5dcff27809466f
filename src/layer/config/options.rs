//! The options of a layer as its setters have recorded them, before any default applies.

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

/// Creates the recovery of a layer, which stores its responses by the rules of that layer.
pub(crate) type RecoverBy = dyn Fn(Rules) -> Recovery + Send + Sync;

/// Each field without a comment has the name of its setter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) run: RunOptions,
    pub(crate) preset: Option<Preset>,
    /// What was set before the preset, which may replace it.
    pub(crate) before_preset: Replaceable,
    /// What was set after the preset, or without one.
    pub(crate) own: Replaceable,
    pub(crate) key_syntax: Option<KeySyntax>,
    pub(crate) require_key: bool,
    pub(crate) guard_keyless: bool,
    pub(crate) request_limit: Option<usize>,
    pub(crate) response_time: Option<Duration>,
    pub(crate) stream_grace_period: Option<Duration>,
    pub(crate) profile: Option<Profile>,
    pub(crate) rejection_response: Option<Function<Customize>>,
    pub(crate) recover: Vec<Function<RecoverBy>>,
}
