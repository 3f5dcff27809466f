//! Turns the options that the user has set on a layer into the rules that its requests follow.
//!
//! Each value comes from the first of these that has one:
//!
//! 1. The user's own setter.
//! 2. The *preset*, a ready-made configuration for a protocol, such as `webhook` or `grpc`.
//! 3. The [`SetUp`], a group of defaults that the user chooses with `recommended` or `resumable`.
//! 4. The default.
//!
//! For the options in [`Replaceable`], the order of the calls matters too. In `.scope(a).webhook(..)`, the preset
//! replaces the scope `a`. In `.webhook(..).scope(a)`, it is the other way round.
//!
//! `Shared` calls [`resolve`] after every setter. The result has two parts: the [`Rules`] for HTTP, and the [`Policy`]
//! of the *engine*, which reserves idempotency keys and stores responses. `crate::options` resolves the policy.

use std::time::Duration;

use http::{HeaderName, Method, header::SET_COOKIE};

use crate::{
    key::{self, Profile},
    layer::config::{
        options::Options,
        preset::{NeverReplay, Preset, PresetOptions, Replaceable},
        rules::Rules,
    },
    options::{self, RunOptions, Sender, SetUp},
    run::{Engine, Policy, Recovery},
};

const DEFAULT_METHODS: [Method; 2] = [Method::POST, Method::PATCH];

/// The default limit of axum, so that adding the layer rejects no request that worked without it.
const DEFAULT_REQUEST_LIMIT: usize = 2 * 1024 * 1024;

/// How long an incomplete response is buffered by default before it is streamed. This is well below common timeouts.
const DEFAULT_RESPONSE_TIME: Duration = Duration::from_secs(5);

/// How long a stream keeps running by default after its client has disconnected.
const DEFAULT_STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10 * 60);

/// The longest time for which a stream waits for a client that has stopped reading.
const MAX_STREAM_PATIENCE: Duration = Duration::from_secs(30);

/// Everything that follows from a layer's options.
pub(super) struct Resolved {
    /// The rules for HTTP requests and responses.
    pub(super) rules: Rules,
    /// The rules for the engine.
    pub(super) policy: Policy,
    /// The user's functions that finish interrupted requests in the background, combined into one.
    pub(super) recovery: Option<Recovery>,
}

/// Resolves the options of a layer that uses this engine.
pub(super) fn resolve(options: &Options, engine: &Engine) -> Resolved {
    let mut run = run_options(options);
    let sender = preset_options(options).sender.unwrap_or(Sender::Client);
    let is_transactional = engine.transactions.is_some();

    // The parts depend on each other in a chain: lease -> rules -> recovery -> policy. The lease, which is how long a
    // key stays reserved without a renewal, is itself a part of the policy. So the policy is resolved twice, and the
    // first result only supplies the lease.
    let lease = options::resolve(&run, sender, &*engine.store, is_transactional).lease;
    let rules = resolve_rules(options, engine, run.set_up, lease);
    run.recover = options.recover.iter().map(|create| (create.0)(rules.clone())).reduce(Recovery::merge);
    let policy = options::resolve(&run, sender, &*engine.store, is_transactional);

    Resolved { rules, policy, recovery: run.recover }
}

/// Combines the engine options of the user and the preset. The result does not include the layer's recovery.
pub(crate) fn run_options(options: &Options) -> RunOptions {
    let preset = preset_options(options);
    // A preset raises an earlier retention to its minimum, and only a later one can be shorter. `None` is less than any
    // duration, so `max` also works if only one of the two is set.
    let raised_retention = options.before_preset.retention.max(preset.min_retention);

    RunOptions {
        // `SetUp` is ordered `New < Recommended < Resumable`, and each includes those before it.
        set_up: options.run.set_up.max(preset.min_set_up),
        retention: options.after_preset.retention.or(raised_retention),
        wait: options.run.wait.or(preset.default_wait),
        ..options.run.clone()
    }
}

fn preset_options(options: &Options) -> PresetOptions {
    options.preset.as_ref().map(Preset::options).unwrap_or_default()
}

fn resolve_rules(options: &Options, engine: &Engine, set_up: SetUp, lease: Duration) -> Rules {
    let preset = preset_options(options);
    let after_preset = &options.after_preset;
    let before_preset = &options.before_preset;

    // The first of these levels that has set an option decides its value.
    let levels = [after_preset, &preset.replacements, before_preset];
    let methods = levels.iter().find_map(|level| level.methods.clone());
    let key_headers = levels.iter().find_map(|level| level.key_headers.clone());
    let scope = levels.iter().find_map(|level| level.scope.clone());
    let fingerprint = levels.iter().find_map(|level| level.fingerprint.clone());

    // Both options say where the key is, so they are decided together. If the user names key headers after a preset
    // that reads the key from the body, the preset's source must no longer apply.
    let key_level = levels.iter().find(|level| level.key_source.is_some() || level.key_headers.is_some());
    let key_source = key_level.and_then(|level| level.key_source.clone());

    let earlier_outcome = if preset.ignores_earlier_outcome { None } else { before_preset.outcome.clone() };
    let is_scope_replaced =
        before_preset.scope.is_some() && preset.replacements.scope.is_some() && after_preset.scope.is_none();

    let omitted_headers = OmittedHeaders::resolve(&levels);
    let is_encrypted = engine.store.fingerprint_keys().is_some_and(|keys| keys.current().is_some());
    let stores_readable_cookies = !is_encrypted && !omitted_headers.names.contains(&SET_COOKIE);

    // This includes a resumable layer.
    let is_recommended = set_up >= SetUp::Recommended;
    let stream_patience = lease.min(MAX_STREAM_PATIENCE);

    Rules {
        methods: methods.unwrap_or(DEFAULT_METHODS.to_vec()),
        key_headers: key_headers.unwrap_or(key::HEADERS.to_vec()),
        key_source,
        key_syntax: options.key_syntax.unwrap_or_default(),
        require_key: options.require_key || preset.require_key,
        guard_keyless: options.guard_keyless,
        scope,
        fingerprint: fingerprint.unwrap_or_default(),
        is_encrypted,
        request_limit: options.request_limit.or(preset.default_request_limit).unwrap_or(DEFAULT_REQUEST_LIMIT),
        response_time: options.response_time.unwrap_or(default_response_time(engine, stream_patience)),
        stream_patience,
        stream_grace_period: options.stream_grace_period.unwrap_or(DEFAULT_STREAM_GRACE_PERIOD),
        outcome: after_preset.outcome.clone().or(earlier_outcome),
        is_resumable: set_up >= SetUp::Resumable,
        is_recommended,
        allows_corrections: is_recommended && !preset.forbids_corrections,
        never_replay: omitted_headers.names,
        profile: options.profile.unwrap_or(Profile::Default),
        rejection_response: options.rejection_response.clone(),
        protocol: preset.protocol,
        warns_of_replaced_scope: is_scope_replaced,
        warns_of_cookies: stores_readable_cookies && !omitted_headers.preset_needs_cookies,
        warns_of_lost_cookies: omitted_headers.omits_cookies_by_default,
    }
}

/// Returns how long an incomplete response is buffered before it is streamed, unless the user has set that time.
fn default_response_time(engine: &Engine, stream_patience: Duration) -> Duration {
    // If the handler writes in the layer's transaction, that transaction has to commit before a stream starts. The same
    // commit stores the response, so a retry cannot get a streamed body. Waiting longer makes that rarer.
    if engine.transactions.is_some() {
        return stream_patience;
    }
    stream_patience.min(DEFAULT_RESPONSE_TIME)
}

/// The headers that are left out of the stored response that retries get, and who has decided about `Set-Cookie`.
struct OmittedHeaders {
    names: Vec<HeaderName>,
    /// Whether `Set-Cookie` is omitted only because that is the default, so the user may not know of it.
    omits_cookies_by_default: bool,
    /// Whether the preset replays cookies on purpose.
    preset_needs_cookies: bool,
}

impl OmittedHeaders {
    /// Applies the changes of all levels to the default list. `levels` starts with the highest precedence.
    fn resolve(levels: &[&Replaceable]) -> Self {
        let mut omitted = Self { names: vec![SET_COOKIE], omits_cookies_by_default: true, preset_needs_cookies: false };
        for level in levels.iter().rev() {
            for change in &level.never_replay {
                omitted.apply(change);
            }
        }
        omitted
    }

    fn apply(&mut self, change: &NeverReplay) {
        match change {
            NeverReplay::Also(names) => {
                self.names.extend_from_slice(names);
                if names.contains(&SET_COOKIE) {
                    self.omits_cookies_by_default = false;
                }
            }
            NeverReplay::Nothing => {
                self.names.clear();
                self.omits_cookies_by_default = false;
            }
            NeverReplay::ExceptCookies => {
                self.names.retain(|name| name != SET_COOKIE);
                self.omits_cookies_by_default = false;
                self.preset_needs_cookies = true;
            }
        }
    }
}
