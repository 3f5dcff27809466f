//! The current source behaves like the previous release in generated scenarios, logs the same event codes, and needs no
//! more store calls or records, except where the changelog says so.
//!
//! `TOWER_IDEMPOTENCY_SEED=7` repeats one scenario, and a range such as `0..50000` runs more.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    process::Command,
    thread,
};

use serde::Deserialize;

use crate::program::{built_release, released};

const SEED: &str = "TOWER_IDEMPOTENCY_SEED";
const SEEDS: &str = "0..6000";
const LEFT_OUT: &str = "warnings_left_out";

/// An intended change.
struct Accepted {
    /// The last release with the old behaviour.
    release: &'static str,
    change: Change,
    /// A part of the changelog's entry.
    changelog: &'static str,
}

/// A `feature` is a name that the generator passes to `Dice::allows`. It explains a difference only if the scenario has
/// no such difference without that feature.
#[derive(Debug)]
enum Change {
    /// `trigger` is a part of the event with which the feature takes effect. Both transcripts have to agree until then.
    /// If no retry follows, only the log or the costs show the change.
    Behaviour { feature: &'static str, trigger: &'static str },
    /// The same events happen at other times, in scenarios whose description has each of these parts. `trigger` is a
    /// part of the first event whose times differ.
    Timing { trigger: &'static str, parts: &'static [&'static str] },
    /// The store gets one more call for each event that has this part.
    OneMoreCall { trigger: &'static str },
    /// The log loses this event code, in scenarios whose description has each of these parts.
    LostCode { code: &'static str, parts: &'static [&'static str] },
    /// The log gains this event code, in scenarios whose description has each of these parts.
    NewCode { code: &'static str, parts: &'static [&'static str] },
}

const ACCEPTED: &[Accepted] = &[
    since_0_4_0(
        Change::Behaviour { feature: "status 421", trigger: "responds with 421" },
        "A response with 421 releases its key",
    ),
    since_0_4_0(
        Change::Behaviour { feature: "operator", trigger: "calls Release on a key whose step has begun" },
        "`release` returns an error if a step has begun or finished",
    ),
    since_0_4_0(
        Change::Behaviour { feature: "operator", trigger: "calls Forget on a stored error" },
        "`forget` refuses a stored 5xx or 408",
    ),
    since_0_4_0(
        Change::Behaviour { feature: "operator", trigger: "Settle returns Ok(Done)" },
        "Settling a key no longer shortens its life",
    ),
    since_0_4_0(
        Change::Timing { trigger: "the record ", parts: &["Command(Settle)"] },
        "Settling a key no longer shortens its life",
    ),
    since_0_4_0(Change::OneMoreCall { trigger: "Settle returns" }, "Settling a key no longer shortens its life"),
    since_0_4_0(Change::Timing { trigger: "a recovery ", parts: &[] }, "recovery starts when it is due"),
    since_0_4_0(Change::OneMoreCall { trigger: "a recovery " }, "after one more read of its record"),
    // After a jump of the clock, the recovery has the record before the scan can take its step for too old.
    since_0_4_0(
        Change::LostCode { code: "key_stuck", parts: &["has_recovery: true", "Hours(200)"] },
        "recovery starts when it is due",
    ),
    since_0_4_0(Change::NewCode { code: "stream_timed_out", parts: &["Stream"] }, "`stream_timed_out`"),
    since_0_4_0(Change::NewCode { code: "guard_keyless_ignored", parts: &["GuardKeyless"] }, "`guard_keyless_ignored`"),
];

const fn since_0_4_0(change: Change, changelog: &'static str) -> Accepted {
    Accepted { release: "0.4.0", change, changelog }
}

/// In what a scenario differs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Aspect {
    Behaviour,
    /// Only the times of the events differ, and with them their order and the lifetimes of the final records.
    Timing,
    Code(String),
    MoreCalls,
    MoreRecords,
}

/// Parts of events that have to occur. Otherwise both builds could agree only because nothing happens.
const EVENTS: [&str; 14] = [
    "idempotent-replayed: true",
    "key-reused",
    "not-committed",
    "store-unavailable",
    "before it disconnects",
    "Ok(Earlier(",
    "is called with",
    "returns Err(\"Changed\")",
    "the database commits s",
    "the database commits the run's writes",
    "a recovery finishes",
    "a recovery refunds",
    "SettleStep returns Ok(Done)",
    "forgets a nested key: Ok(Done)",
];

/// How many differences are traced to their features, or more in a long run. A change that causes more needs no such help.
const MOST_TRACED: usize = 1000;

#[derive(Debug, Clone, Deserialize)]
struct Transcript {
    seed: u64,
    features: BTreeSet<String>,
    program: String,
    events: Vec<String>,
    costs: Costs,
}

#[derive(Debug, Clone, Deserialize)]
struct Costs {
    /// The millisecond in which each code is first logged.
    codes: BTreeMap<String, u64>,
    calls: usize,
    /// The records at the peak.
    records: Vec<String>,
}

/// The paths of the old and the new build.
struct Builds([String; 2]);

struct Difference {
    old: Transcript,
    new: Transcript,
    aspect: Aspect,
    /// The features without any one of which both builds agree in this aspect.
    causes: Vec<String>,
}

#[test]
#[ignore = "needs scripts/build-previous-release"]
fn the_previous_release_and_this_version_behave_alike_in_generated_scenarios() {
    let release = built_release();
    let builds = Builds([released("differential"), env!("CARGO_BIN_EXE_differential").to_owned()]);
    let seeds = env::var(SEED).ok();
    let pairs = builds.run(&[seeds.as_deref().unwrap_or(SEEDS).to_owned()]);
    let count = pairs.len();
    let is_measured =
        |(_, new): &(_, Transcript)| new.costs.codes.contains_key("store_call_failed") && new.costs.records.len() > 2;
    assert!(seeds.is_some() || pairs.iter().any(is_measured), "no scenario has costs");
    let occurs = |part: &&str| pairs.iter().any(|(_, new)| new.events.iter().any(|event| event.contains(part)));
    let missing = Vec::from_iter(EVENTS.into_iter().filter(|part| seeds.is_none() && !occurs(part)));

    let accepted = Vec::from_iter(ACCEPTED.iter().filter(|accepted| accepted.release == release));
    let differences = builds.differences(pairs, &accepted);
    let is_accepted = |difference: &&Difference| accepted.iter().any(|accepted| accepted.explains(difference));
    let unexplained = Vec::from_iter(differences.iter().filter(|difference| !is_accepted(difference)));
    for aspect in BTreeSet::from_iter(unexplained.iter().map(|difference| &difference.aspect)) {
        report(&Vec::from_iter(unexplained.iter().copied().filter(|difference| difference.aspect == *aspect)));
    }
    assert!(unexplained.is_empty(), "{count} scenarios have {} differences from {release}", unexplained.len());
    assert!(missing.is_empty(), "no scenario has {missing:?}");
    for accepted in accepted.iter().filter(|_| seeds.is_none()) {
        assert!(differences.iter().any(|it| accepted.explains(it)), "{:?} changes no scenario", accepted.change);
    }
}

#[test]
fn each_accepted_difference_is_in_the_changelog_of_the_next_version() {
    ACCEPTED.iter().for_each(|accepted| assert_in_changelog(accepted.release, accepted.changelog));
}

/// Asserts that the changelog has this text in the entry of the version that follows a release.
pub(super) fn assert_in_changelog(release: &str, text: &str) {
    let changelog = support::read("CHANGELOG.md").replace("\n    ", " ").replace("\n  ", " ");
    let (later, _) = changelog.split_once(&format!("\n## {release} - ")).unwrap();
    let (_, next) = later.rsplit_once("\n## ").expect("the next version has a section");
    assert!(next.contains(text), "the changelog lacks {text:?}");
}

impl Accepted {
    fn explains(&self, difference: &Difference) -> bool {
        let depends_on = |feature: &str| difference.causes.iter().any(|cause| cause == feature);
        let has = |parts: &[&str]| parts.iter().all(|part| difference.new.program.contains(part));
        let logged = &difference.new.costs.codes;
        match (&self.change, &difference.aspect) {
            (Change::Behaviour { feature, trigger }, _) => {
                difference.common_events().iter().any(|event| event.contains(trigger)) && depends_on(feature)
            }
            (Change::Timing { trigger, parts }, Aspect::Timing) => {
                difference.new.events[difference.common_events().len()].contains(trigger) && has(parts)
            }
            (Change::OneMoreCall { trigger }, Aspect::MoreCalls) => {
                let triggers = difference.new.events.iter().filter(|event| event.contains(trigger)).count();
                difference.new.costs.calls <= difference.old.costs.calls + triggers
            }
            (Change::LostCode { code, parts }, Aspect::Code(actual)) => {
                code == actual && !logged.contains_key(actual) && has(parts)
            }
            (Change::NewCode { code, parts }, Aspect::Code(actual)) => {
                code == actual && logged.contains_key(actual) && has(parts)
            }
            _ => false,
        }
    }
}

/// Returns in what the new build differs. A scenario that behaves differently has other costs anyway.
fn aspects(old: &Transcript, new: &Transcript) -> Vec<Aspect> {
    if old.events != new.events {
        let [old_events, new_events] = [old, new].map(|transcript| {
            let mut events = Vec::from_iter(transcript.events.iter().map(|event| without_times(event)));
            events.sort();
            events
        });
        return vec![if old_events == new_events { Aspect::Timing } else { Aspect::Behaviour }];
    }
    let [old_codes, new_codes] = [old, new].map(|it| BTreeSet::from_iter(it.costs.codes.keys().cloned()));
    let mut codes = Vec::from_iter(old_codes.symmetric_difference(&new_codes).cloned());
    // A warning that only one build has can repeat, and is a difference by itself.
    if codes.len() > 1 {
        codes.retain(|code| code != LEFT_OUT);
    }
    let mut aspects = Vec::from_iter(codes.into_iter().map(Aspect::Code));
    aspects.extend((new.costs.calls > old.costs.calls).then_some(Aspect::MoreCalls));
    aspects.extend((new.costs.records.len() > old.costs.records.len()).then_some(Aspect::MoreRecords));
    aspects
}

/// Removes the time at which an event has happened, and from a final record the time for which it is still kept.
fn without_times(event: &str) -> String {
    let (_, text) = event.split_once(" ms: ").expect("an event starts with its time");
    if text.starts_with("the record ")
        && let Some((start, rest)) = text.rsplit_once(", for ")
        && let Some((_, end)) = rest.split_once(" s, with ")
    {
        return format!("{start}, with {end}");
    }
    text.to_owned()
}

impl Builds {
    /// Runs both builds with these arguments, and returns the old and the new transcript of each scenario.
    fn run(&self, arguments: &[String]) -> Vec<(Transcript, Transcript)> {
        let [old, new] = thread::scope(|scope| {
            self.0.each_ref().map(|path| scope.spawn(|| transcripts(path, arguments))).map(|it| it.join().unwrap())
        });
        assert!(old.iter().map(|it| &it.program).eq(new.iter().map(|it| &it.program)), "the generators differ");
        old.into_iter().zip(new).collect()
    }

    fn differences(&self, pairs: Vec<(Transcript, Transcript)>, accepted: &[&Accepted]) -> Vec<Difference> {
        let most_traced = MOST_TRACED.max(pairs.len() / 6);
        let mut differences = Vec::new();
        for (old, new) in pairs {
            let difference = |aspect| Difference { old: old.clone(), new: new.clone(), aspect, causes: Vec::new() };
            differences.extend(aspects(&old, &new).into_iter().map(difference));
        }
        for feature in BTreeSet::from_iter(differences.iter().flat_map(|it| it.new.features.clone())) {
            // Some codes say by themselves what they are about.
            let is_clear = |it: &Difference| it.causes.is_empty() && accepted.iter().any(|own| own.explains(it));
            let traced = differences.iter_mut().filter(|it| !is_clear(it)).take(most_traced);
            let suspects = Vec::from_iter(traced.filter(|it| it.new.features.contains(&feature)));
            let seeds = suspects.iter().map(|it| it.new.seed.to_string());
            let reduced = self.run(&Vec::from_iter(["--without".to_owned(), feature.clone()].into_iter().chain(seeds)));
            for (difference, (old, new)) in suspects.into_iter().zip(reduced) {
                let left = aspects(&old, &new);
                let agrees = !left.contains(&Aspect::Behaviour) && !left.contains(&difference.aspect);
                difference.causes.extend(agrees.then(|| feature.clone()));
            }
        }
        differences
    }
}

fn transcripts(path: &str, arguments: &[String]) -> Vec<Transcript> {
    let output = Command::new(path).args(arguments).output().unwrap();
    // A panic in a task of the engine does not end the program.
    assert!(output.status.success() && output.stderr.is_empty(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::Deserializer::from_slice(&output.stdout).into_iter().map(Result::unwrap).collect()
}

impl Difference {
    /// Returns the events up to the first that differs. If the behaviour differs, that is in more than its time.
    fn common_events(&self) -> &[String] {
        let is_same = |(old, new): &(&String, &String)| match self.aspect {
            Aspect::Behaviour => without_times(old) == without_times(new),
            _ => old == new,
        };
        let length = self.old.events.iter().zip(&self.new.events).take_while(is_same).count();
        &self.new.events[..length]
    }
}

/// Prints the shortest of the differences in one aspect, and counts those that each feature causes.
fn report(differences: &[&Difference]) {
    let size = |difference: &&&Difference| difference.new.program.len();
    let Some(shortest) = differences.iter().min_by_key(size) else { return };
    let common = shortest.common_events();
    let next = |transcript: &Transcript| transcript.events.get(common.len()).cloned().unwrap_or("nothing".to_owned());
    println!("\n{} scenarios differ in {:?}", differences.len(), shortest.aspect);
    println!("{SEED}={} repeats the shortest scenario that differs:\n{}", shortest.new.seed, shortest.new.program);
    if matches!(shortest.aspect, Aspect::Behaviour | Aspect::Timing) {
        println!("both builds:\n{}", common.join("\n"));
        println!("then the old build:\n{}\nbut the new build:\n{}\n", next(&shortest.old), next(&shortest.new));
    } else {
        println!("the old build has {:#?}\nbut the new build has {:#?}\n", shortest.old.costs, shortest.new.costs);
    }
    let mut by_cause = BTreeMap::<&str, Vec<&&Difference>>::new();
    for difference in differences {
        let unknown = difference.causes.is_empty().then_some("no single feature");
        for cause in difference.causes.iter().map(String::as_str).chain(unknown) {
            by_cause.entry(cause).or_default().push(difference);
        }
    }
    for (cause, mut differences) in by_cause {
        differences.sort_by_key(size);
        let seeds = Vec::from_iter(differences.iter().take(5).map(|difference| difference.new.seed));
        println!("{} differences depend on {cause:?}, such as the seeds {seeds:?}", differences.len());
    }
}
