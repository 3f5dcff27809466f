//! Resolves options into rules. Precedence: the user, the preset, the mode, the default.

use std::time::Duration;

use http::{Method, header::SET_COOKIE};

use crate::{
    key::{self, Profile},
    layer::config::{
        options::Options,
        preset::{Changes, NeverReplay, Preset},
        rules::Rules,
    },
    options::{self, RunOptions, Sender, SetUp},
    run::{Engine, Policy, Recovery},
};

/// The default time for which a response is held back until it is complete. It is well below common timeouts.
const RESPONSE_TIME: Duration = Duration::from_secs(5);

/// The longest time for which a stream waits for its client. In transactional mode, it also replaces
/// [`RESPONSE_TIME`], because a response that streams has to commit first, and cannot be replayed.
const LONGEST_PATIENCE: Duration = Duration::from_secs(30);

/// The default limit of axum, so that adding the layer rejects no request that worked without it.
const REQUEST_LIMIT: usize = 2 * 1024 * 1024;

/// Returns the HTTP rules, the engine's policy, and the recovery function for partially completed work.
pub(crate) fn resolve(options: &Options, engine: &Engine) -> (Rules, Policy, Option<Recovery>) {
    let mut run = run_options(options);
    let sender = changes(options).sender.unwrap_or(Sender::Client);
    let policy = |run: &_| options::resolve(run, sender, &*engine.store, engine.transactions.is_some());
    let rules = rules(options, engine, run.set_up, policy(&run).lease);
    run.recover = options.recover.iter().map(|recover| (recover.0)(rules.clone())).reduce(Recovery::and);
    (rules, policy(&run), run.recover)
}

/// Returns the run options of the user and the preset, except for the recovery.
pub(crate) fn run_options(options: &Options) -> RunOptions {
    let preset = changes(options);
    RunOptions {
        set_up: options.run.set_up.max(preset.set_up),
        retention: options.own.retention.or(options.before_preset.retention.max(preset.least_retention)),
        wait: options.run.wait.or(preset.wait),
        ..options.run.clone()
    }
}

fn rules(options: &Options, engine: &Engine, set_up: SetUp, lease: Duration) -> Rules {
    let own = &options.own;
    let preset = changes(options);
    let earlier = &options.before_preset;
    let is_recommended = set_up >= SetUp::Recommended;
    let by_rank = [own, &preset.replaced, earlier];
    let says_where_key_is = by_rank.iter().find(|said| said.key_source.is_some() || said.key_headers.is_some());

    let fingerprint = by_rank.iter().find_map(|said| said.fingerprint.clone()).unwrap_or_default();
    let is_encrypted = engine.store.fingerprint_keys().is_some_and(|keys| keys.current().is_some());

    let mut never_replay = vec![SET_COOKIE];
    let mut wants_cookies = false;
    for change in by_rank.iter().rev().flat_map(|said| &said.never_replay) {
        match change {
            NeverReplay::Also(names) => never_replay.extend_from_slice(names),
            NeverReplay::Nothing => never_replay.clear(),
            NeverReplay::ExceptCookies => {
                never_replay.retain(|name| name != SET_COOKIE);
                wants_cookies = true;
            }
        }
    }
    let keeps_default = |change: &_| matches!(change, NeverReplay::Also(names) if !names.contains(&SET_COOKIE));
    let drops_cookies_by_default = by_rank.iter().flat_map(|said| &said.never_replay).all(keeps_default);

    let stream_patience = lease.min(LONGEST_PATIENCE);
    let response_time =
        if engine.transactions.is_some() { stream_patience } else { stream_patience.min(RESPONSE_TIME) };
    Rules {
        methods: by_rank.iter().find_map(|said| said.methods.clone()).unwrap_or(vec![Method::POST, Method::PATCH]),
        key_headers: by_rank.iter().find_map(|said| said.key_headers.clone()).unwrap_or(key::HEADERS.to_vec()),
        key_source: says_where_key_is.and_then(|said| said.key_source.clone()),
        key_syntax: options.key_syntax.unwrap_or_default(),
        require_key: options.require_key || preset.require_key,
        guard_keyless: options.guard_keyless,
        scope: by_rank.iter().find_map(|said| said.scope.clone()),
        fingerprint,
        is_encrypted,
        request_limit: options.request_limit.or(preset.request_limit).unwrap_or(REQUEST_LIMIT),
        response_time: options.response_time.unwrap_or(response_time),
        stream_patience,
        stream_grace_period: options.stream_grace_period.unwrap_or(Duration::from_secs(10 * 60)),
        outcome: own.outcome.clone().or(earlier.outcome.clone().filter(|_| !preset.drops_outcome)),
        is_resumable: set_up >= SetUp::Resumable,
        is_recommended,
        allows_corrections: is_recommended && !preset.forbids_corrections,
        profile: options.profile.unwrap_or(Profile::Default),
        rejection_response: options.rejection_response.clone(),
        warns_of_replaced_scope: own.scope.is_none() && preset.replaced.scope.is_some() && earlier.scope.is_some(),
        warns_of_cookies: !wants_cookies && !is_encrypted && !never_replay.contains(&SET_COOKIE),
        warns_of_lost_cookies: drops_cookies_by_default,
        never_replay,
        protocol: preset.protocol,
    }
}

fn changes(options: &Options) -> Changes {
    options.preset.as_ref().map(Preset::changes).unwrap_or_default()
}
