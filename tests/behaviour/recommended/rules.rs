//! The rules that each configuration and preset sets, and the order of the setters.
//!
//! `Debug` prints a layer's HTTP rules. The settings of its runs are observed.

use std::collections::BTreeMap;

use http::{HeaderName, Method, Response, header};
use tower_idempotency::{Fingerprinter, KeySource, KeySyntax, OnAbandoned, OnOutage, Once, Profile};

use super::{
    app::*,
    observed::{Layer, observe, observe_once},
};

type Setter = (&'static str, fn(Layer) -> Layer);

const SECOND: Duration = Duration::from_secs(1);

const NOTHING: Setter = ("nothing", |layer| layer);
const RECOMMENDED: Setter = ("recommended", Layer::recommended);
const RESUMABLE: Setter = ("resumable", Layer::resumable);
const RECOVER: Setter = ("recover", |layer| layer.recover("orders", async |_| Ok(Response::default())));
const WITHOUT_PURGE: Setter = ("without_purge", Layer::without_purge);
const WITHOUT_SEARCH: Setter = ("without_search", Layer::without_search);
const WEBHOOK: Setter = ("webhook", |layer| layer.webhook("bank", KeySource::json("/id"), |_, _| true));
const AGENTIC_COMMERCE: Setter = ("agentic_commerce", |layer| layer.agentic_commerce(|_| Some("agent".into())));
const GRPC: Setter = ("grpc", Layer::grpc);
const FORM: Setter = ("form", |layer| layer.form("key"));

const METHODS: Setter = ("methods", |layer| layer.methods([Method::PUT]));
const KEY: Setter = ("key_headers", |layer| layer.key_headers([HeaderName::from_static("x-key")]));
const SCOPE: Setter = ("scope_async", |layer| layer.scope_async(async |_| Ok::<_, Response<String>>("anna".into())));
const FINGERPRINT: Setter = ("fingerprint", |layer| layer.fingerprint(Fingerprinter::new().multipart()));
const OUTCOME: Setter = ("outcome", |layer| layer.outcome(Outcome::of));
const RETENTION: Setter = ("retention", |layer| layer.retention(60 * SECOND));
const NEVER_REPLAY: Setter =
    ("never_replay", |layer| layer.never_replay([]).never_replay([header::SET_COOKIE, header::ETAG]));

/// One setter for each option. Of two setters for one option, the last applies.
const SETTERS: [Setter; 31] = [
    RECOMMENDED,
    RESUMABLE,
    RECOVER,
    WITHOUT_PURGE,
    WITHOUT_SEARCH,
    METHODS,
    KEY,
    SCOPE,
    FINGERPRINT,
    OUTCOME,
    RETENTION,
    NEVER_REPLAY,
    ("key_syntax", |layer| layer.key_syntax(KeySyntax::new().max_length(40))),
    ("require_key", Layer::require_key),
    ("guard_keyless", Layer::guard_keyless),
    // The default, which a preset must not take for an absent limit.
    ("request_limit", |layer| layer.request_limit(2 << 20)),
    ("response_limit", |layer| layer.response_limit(100)),
    ("response_time", |layer| layer.response_time(SECOND)),
    ("stream_grace_period", |layer| layer.stream_grace_period(2 * SECOND)),
    ("profile", |layer| layer.profile(Profile::Ietf)),
    ("rejection_response", |layer| layer.rejection_response(|_, _| {})),
    ("lease", |layer| layer.lease(3 * SECOND)),
    ("run_timeout", |layer| layer.run_timeout(4 * SECOND)),
    ("max_steps", |layer| layer.max_steps(5)),
    ("on_abandoned", |layer| layer.on_abandoned(OnAbandoned::Refuse)),
    ("wait", |layer| layer.wait(6 * SECOND)),
    ("max_waiters", |layer| layer.max_waiters(7)),
    ("on_outage", |layer| layer.on_outage(OnOutage::Proceed)),
    ("store_timeout and max_runs", |layer| layer.store_timeout(8 * SECOND).max_runs(9)),
    ("recover_after", |layer| layer.recover_after(10 * SECOND)),
    ("repeat_steps_for", |layer| layer.repeat_steps_for(11 * SECOND)),
];

/// The options that each preset replaces if they come before it, as it did in the release that brought it.
const PRESETS: [(Setter, &[Setter]); 5] = [
    (NOTHING, &[]),
    (WEBHOOK, &[METHODS, KEY, SCOPE, FINGERPRINT, OUTCOME, RETENTION]),
    (AGENTIC_COMMERCE, &[METHODS, KEY, SCOPE, FINGERPRINT, OUTCOME, RETENTION]),
    (GRPC, &[]),
    (FORM, &[KEY, NEVER_REPLAY]),
];

fn apply(layer: Layer, setters: &[Setter]) -> Layer {
    setters.iter().fold(layer, |layer, (_, set)| set(layer))
}

/// Returns the HTTP rules by name after these setters, with their values on one line.
fn rules(setters: &[Setter]) -> BTreeMap<String, String> {
    let layer = apply(Layer::new(Arc::new(MemoryStore::new())), setters);
    let (text, mut rules, mut depth) = (format!("{layer:#?}"), Vec::<(String, String)>::new(), 8);
    for line in text.lines().skip_while(|line| !line.starts_with("    rules:")) {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim_start());
        depth = if line.starts_with("protocol:") { 12 } else { depth.min(indent).max(8) };
        match line.split_once(": ") {
            Some((name, value)) if indent == depth => rules.push((name.to_owned(), value.to_owned())),
            _ if indent >= depth => rules.last_mut().unwrap().1.push_str(line),
            _ => {}
        }
    }
    rules.into_iter().map(|(name, value)| (name, value.replace(",)", ")").replace(",]", "]"))).collect()
}

/// Returns the HTTP rules, and what the layer is observed to do.
async fn behaviour(setters: &[Setter]) -> BTreeMap<String, String> {
    let observed = observe(names(setters).contains(&FORM.0), |layer| apply(layer, setters)).await;
    observed.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(rules(setters)).collect()
}

#[tokio::test(start_paused = true)]
async fn each_set_up_and_preset_changes_these_rules_and_no_other() {
    let recommended = "wait: 25; abandoned keys expire: false; scans: true; is_recommended: true; \
        allows_corrections: true";
    let resumable = "is_resumable: true; run_timeout: 1800; lease: 20; stream_patience: 20s; reruns: true";
    let recover = "abandoned keys expire: false; scans: true; scans unused: true";
    let at_least_once = "reruns: true; lease: 180";
    let webhook = "methods: [POST,PUT,PATCH,DELETE]; key_source: Json(; scope: Head(; fingerprint: Nothing; \
        retention: 3024000; wait: 10; webhook: Some(; final_statuses: Only2xx; \
        rejection_format: ProblemOrSuccess";
    let agentic_commerce = "methods: [POST]; key_headers: [\"idempotency-key\"]; key_source: Header(; scope: Head(; \
        fingerprint: MeaningOfBody; require_key: true; scope_has_path: true; echoes_key: true; needs_json: true; \
        final_statuses: AllBut5xx; rejection_format: FlatJson";
    let grpc = "request_limit: 4194309; reads_grpc_status: true; distrusts_503: true; rejection_format: GrpcStatus";
    let form = "key_source: Form(\"key\"); require_key: true; never_replay: []; \
        serves_browsers: true; replays_changed_forms: true; rejection_format: Html; warns_of_lost_cookies: false";
    // Each row lists parts of the values. A later entry replaces an earlier one.
    let table: [(&[Setter], &[&str]); 14] = [
        (&[WITHOUT_PURGE, WITHOUT_SEARCH], &["purges: false"]),
        (&[RECOMMENDED], &[recommended]),
        (&[RECOMMENDED, WITHOUT_PURGE], &[recommended, "purges: false"]),
        (&[RECOMMENDED, WITHOUT_SEARCH], &[recommended, "scans: false"]),
        (&[RESUMABLE], &[recommended, resumable]),
        (&[RECOVER], &[recover]),
        (&[RECOVER, WITHOUT_SEARCH], &[recover, "scans: false; scans unused: false"]),
        (&[WEBHOOK], &[webhook, at_least_once]),
        (&[WEBHOOK, RECOMMENDED], &[recommended, webhook, at_least_once, "allows_corrections: false"]),
        (&[AGENTIC_COMMERCE], &[agentic_commerce, at_least_once]),
        (
            &[AGENTIC_COMMERCE, RECOMMENDED],
            &[recommended, agentic_commerce, at_least_once, "allows_corrections: false"],
        ),
        (&[GRPC], &[grpc]),
        (&[GRPC, RECOMMENDED], &[recommended, grpc]),
        (&[FORM], &[recommended, form]),
    ];
    let defaults = behaviour(&[]).await;
    for (setters, row) in table {
        let entries = row.iter().flat_map(|part| part.split("; "));
        let mut expected = BTreeMap::from_iter(entries.map(|entry| entry.split_once(": ").unwrap()));
        for (name, value) in behaviour(setters).await {
            let part = expected.remove(name.as_str()).unwrap_or(&defaults[&name]);
            let is_number = value.parse::<u64>().is_ok();
            assert!(
                if is_number { value == part } else { value.contains(part) },
                "{:?}: {name} is {value}, not {part}",
                names(setters)
            );
        }
        assert!(expected.is_empty(), "there are no such rules: {expected:?}");
    }
}

#[test]
fn the_order_of_the_setters_changes_nothing_unless_a_preset_replaces_an_option() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (preset, replaced) = PRESETS[rng.usize(..PRESETS.len())];
        let mut setters = Vec::from_iter(SETTERS.into_iter().filter(|_| rng.bool()).chain([preset]));
        rng.shuffle(&mut setters);
        let place = |setters: &[Setter], name| setters.iter().position(|setter| setter.0 == name);
        let is_replaced = |name| place(replaced, name).is_some() && place(&setters, name) < place(&setters, preset.0);
        // The other order: the replaced options, the preset, and then the rest.
        let mut sorted = setters.clone();
        sorted.sort_by_key(|(name, _)| (!is_replaced(name), *name != preset.0, *name));
        let [one, other] = [&setters, &sorted].map(|it| apply(Layer::new(Arc::new(MemoryStore::new())), it));
        assert_eq!(format!("{one:?}"), format!("{other:?}"), "seed {seed}: {:?}", names(&setters));
    }
}

#[tokio::test(start_paused = true)]
async fn a_preset_replaces_an_earlier_option_but_not_a_later_one() {
    for (preset, replaced) in PRESETS {
        for &setter in replaced {
            let rule = match setter.0 {
                "scope_async" => "scope",
                "key_headers" => "key_source",
                name => name,
            };
            let read = async |setters: &[Setter]| match rule {
                "retention" => behaviour(setters).await,
                _ => rules(setters),
            };
            let [alone, before, after] =
                [read(&[setter]).await, read(&[setter, preset]).await, read(&[preset, setter]).await];
            // A form only takes its cookies off the list.
            let replacement = if rule == "never_replay" { "[\"etag\"]," } else { &read(&[preset]).await[rule] };
            assert_eq!([&before[rule], &after[rule]], [replacement, &alone[rule]], "{} and {rule}", preset.0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_once_has_the_rules_of_a_layer_with_the_same_options_and_reruns() {
    let options = |layer: Layer| layer.lease(SECOND).recommended().without_purge().retention(2 * SECOND);
    let once = |store| Once::new(store).retention(2 * SECOND).without_purge().recommended().lease(SECOND);
    let layer = observe(false, |layer| options(layer).on_abandoned(OnAbandoned::Rerun)).await;
    let webhook = observe(false, |layer| WEBHOOK.1(options(layer))).await;
    let converted = observe_once(|store| WEBHOOK.1(options(Layer::new(store))).into()).await;
    for (once, layer) in [(observe_once(once).await, layer), (converted, webhook)] {
        assert!(once.len() == 5 && once.iter().all(|(name, value)| layer[name] == *value), "{once:?}, {layer:?}");
    }
}

fn names(setters: &[Setter]) -> Vec<&'static str> {
    setters.iter().map(|(name, _)| *name).collect()
}
