//! The default that each setter documents matches the code.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use support::read;
use tower_idempotency::{Fingerprinter, KeySyntax, MemoryStore, OnAbandoned, OnOutage, Profile};

use crate::recommended::observed::{Layer, observe};

const FINGERPRINT: &str =
    "the method, path, query, Content-Type and body, and also the credentials and the tenant if no scope is set";

/// The default of each option, in the words of its documentation.
const DEFAULTS: &[(&str, &str)] = &[
    ("methods", "POST and PATCH"),
    ("key_headers", "Idempotency-Key and X-Idempotency-Key"),
    ("key_source", "none"),
    ("key_syntax", "KeySyntax::new()"),
    ("require_key", "a request without a key passes through unguarded"),
    ("guard_keyless", "off"),
    ("scope", "all requests share one scope"),
    ("scope_async", "no scope"),
    ("scope_cookie", "no scope"),
    ("fingerprint", FINGERPRINT),
    ("request_limit", "2 MiB"),
    ("response_limit", "1 MiB"),
    ("response_time", "5 s"),
    ("stream_grace_period", "10 min"),
    ("lease", "30 s"),
    ("retention", "24 h"),
    ("wait", "no wait"),
    ("max_waiters", "1000"),
    ("on_abandoned", "not set"),
    ("recover", "none"),
    ("recover_after", "5 minutes"),
    ("without_purge", "not set"),
    ("repeat_steps_for", "23 hours"),
    ("without_search", "not set"),
    ("on_outage", "OnOutage::Refuse"),
    ("store_timeout", "5 s"),
    ("max_runs", "no limit"),
    ("run_timeout", "no limit"),
    ("max_steps", "1000"),
    ("outcome", "Outcome::of"),
    ("never_replay", "Set-Cookie"),
    ("profile", "Profile::Default"),
    ("webhook", "no preset"),
    ("webhook_async", "no preset"),
    ("agentic_commerce", "no preset"),
    ("grpc", "no preset"),
    ("form", "no preset"),
    ("strict_form", "no preset"),
    ("rejection_response", "problem documents"),
];

/// What follows "Default:" in the documentation of each setter, without markup.
fn setters() -> BTreeMap<String, String> {
    // A blank line stands before the documentation of each function.
    let setter = |item: &str| {
        let (docs, code) = item.split_once("    pub fn ")?;
        let (name, arguments) = code.split_once('(')?;
        arguments.trim_start().trim_start_matches("mut ").strip_prefix("self")?;
        let docs = docs.replace("\n    ///", "").replace(['`', '[', ']'], "");
        let (_, default) = docs.split_once("Default: ").unwrap_or_else(|| panic!("{name} states no default"));
        Some((name.split('<').next()?.to_owned(), default.to_owned()))
    };
    [
        "src/layer/methods/keys.rs",
        "src/layer/methods/times.rs",
        "src/layer/methods/requests.rs",
        "src/layer/methods/presets.rs",
        "src/layer/methods/runs.rs",
        "src/layer/methods/responses.rs",
    ]
    .map(read)
    .join("\n")
    .split("\n\n")
    .filter_map(setter)
    .collect()
}

/// Sets an option to the value that the documentation states. Returns `None` for a default that cannot be set.
fn set(layer: Layer, option: &str, value: &str) -> Option<Layer> {
    let time = || humantime::parse_duration(value).unwrap();
    let bytes = || value.strip_suffix(" MiB").unwrap().parse::<usize>().unwrap() << 20;
    let list = || value.split(" and ");
    let headers = || list().map(|name| name.parse::<http::HeaderName>().unwrap());
    Some(match (option, value) {
        ("methods", _) => layer.methods(list().map(|name| name.parse().unwrap())),
        ("key_headers", _) => layer.key_headers(headers()),
        ("request_limit", _) => layer.request_limit(bytes()),
        ("response_limit", _) => layer.response_limit(bytes()),
        ("max_steps", _) => layer.max_steps(value.parse().unwrap()),
        ("max_waiters", _) => layer.max_waiters(value.parse().unwrap()),
        ("lease", _) => layer.lease(time()),
        ("retention", _) => layer.retention(time()),
        ("recover_after", _) => layer.recover_after(time()),
        ("repeat_steps_for", _) => layer.repeat_steps_for(time()),
        ("response_time", _) => layer.response_time(time()),
        ("store_timeout", _) => layer.store_timeout(time()),
        ("stream_grace_period", _) => layer.stream_grace_period(time()),
        ("key_syntax", "KeySyntax::new()") => layer.key_syntax(KeySyntax::new()),
        ("on_outage", "OnOutage::Refuse") => layer.on_outage(OnOutage::Refuse),
        ("profile", "Profile::Default") => layer.profile(Profile::Default),
        ("fingerprint", FINGERPRINT) => layer.fingerprint(Fingerprinter::new()),
        _ => return None,
    })
}

/// Returns whether a text begins with this value. A duration may have any spelling, such as `30 s` or `30 seconds`.
fn states(text: &str, value: &str) -> bool {
    let start = Vec::from_iter(text.split([' ', ',', '.', ';']).take(2)).join(" ");
    match humantime::parse_duration(value) {
        Ok(duration) => humantime::parse_duration(&start) == Ok(duration),
        // Otherwise `1000` would match `10000`, and `POST` would match `POST and PUT`.
        Err(_) => text.strip_prefix(value).is_some_and(|rest| rest.trim_start().starts_with(['.', ',', ':', '('])),
    }
}

#[test]
fn every_option_states_its_default() {
    let options = Vec::from_iter(setters().into_keys());
    assert!(options.len() >= 18, "{options:?}");
    assert_eq!(Vec::from_iter(BTreeMap::from_iter(DEFAULTS.iter().copied()).into_keys()), options);
}

#[tokio::test(start_paused = true)]
async fn every_documented_default_is_the_real_one() {
    let (layer, setters) = (Layer::new(Arc::new(MemoryStore::new())), setters());
    let defaults = format!("{layer:?}");
    let (observed, recommended) = (observe(false, |layer| layer).await, observe(false, Layer::recommended).await);
    assert_ne!(format!("{:?}", layer.clone().lease(Duration::from_secs(7))), defaults, "`Debug` shows the options");
    for &(option, value) in DEFAULTS {
        assert!(states(&setters[option], value), "the setter of {option} does not state {value}");
        if let (Some(seconds), Ok(time)) = (observed.get(option), humantime::parse_duration(value)) {
            assert_eq!(*seconds, time.as_secs().to_string(), "{option}");
        }
        // Setting `recover_after` also ends the backoff of the scan, which a resumable layer does not have anyway.
        let base = if option == "recover_after" { layer.clone().resumable() } else { layer.clone() };
        if let Some(explicit) = set(base.clone(), option, value) {
            assert_eq!(format!("{explicit:?}"), format!("{base:?}"), "the default of {option} is not {value}");
            continue;
        }
        let field = match (option, value) {
            ("never_replay", "Set-Cookie") => r#"["set-cookie"]"#,
            ("on_abandoned", "not set") if observed["reruns"] == "false" => continue,
            (_, "no preset") if defaults.contains(" preset: None") => continue,
            // These setters share a field.
            (_, "no scope" | "all requests share one scope") if defaults.contains(" scope: None") => continue,
            ("recover", "none") if recommended["scans unused"] == "false" => continue,
            ("wait", "no wait") if observed["wait"] == "0" => continue,
            ("run_timeout", "no limit") if observed["run_timeout"] == "never" => continue,
            ("max_runs", "no limit") if runs_at_once(2000).await == 2000 => continue,
            // This layer's store is not encrypted.
            (_, "off" | "a request without a key passes through unguarded") => "false",
            ("key_source", "none") | ("outcome", "Outcome::of") => "None",
            ("rejection_response", "problem documents") => "None",
            ("without_purge", "not set") if observed["purges"] == "true" => continue,
            ("without_search", "not set") if recommended["scans"] == "true" => continue,
            _ => panic!("`set` cannot check that the default of {option} is {value}"),
        };
        assert!(defaults.contains(&format!(" {option}: {field}")), "the default of {option} is not {value}");
    }
}

/// Starts jobs that never end under a new layer's limits, and returns how many of them are running.
async fn runs_at_once(jobs: usize) -> usize {
    let (once, runs) =
        (tower_idempotency::Once::from(Layer::new(Arc::new(MemoryStore::new()))), support::sockets::Runs::default());
    for job in 0..jobs {
        let runs = runs.clone();
        tokio::spawn(once.key_from("jobs", job).run(async move |_| {
            runs.count();
            std::future::pending::<Result<(), ()>>().await
        }));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    runs.total()
}

#[tokio::test(start_paused = true)]
async fn every_default_that_a_mode_changes_is_documented_as_it_is() {
    const SHORT: Duration = Duration::from_secs(3);
    type Options = fn(Layer) -> Layer;
    let setters = setters();
    let table: [(_, _, Options, _); 4] = [
        ("lease", "or 180 s where", |layer| layer.on_abandoned(OnAbandoned::Rerun), "180"),
        ("wait", "the default is 25 s.", |layer| layer.lease(SHORT).recommended(), "25"),
        ("wait", "it is then the lease plus 5 s", |layer| layer.lease(SHORT).resumable(), "8"),
        ("run_timeout", "or 30 minutes with resumable", Layer::resumable, "1800"),
    ];
    for (option, documented, options, seconds) in table {
        assert!(setters[option].contains(documented), "the setter of {option} does not state {documented}");
        assert_eq!(observe(false, options).await[option], seconds, "{option}");
    }
    assert!(setters["response_time"].contains("or the lease"));
    assert!(format!("{:?}", Layer::new(Arc::new(MemoryStore::new())).lease(SHORT)).contains(" response_time: 3s"));
}
