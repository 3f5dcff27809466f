//! Tracks the last attempt that may have called each step, to detect outdated operator lookups.
//!
//! An unfinished step is repeated without a write, so by default every takeover counts as a call of every step. An
//! owner that knows which steps it did not call says so in its final write, in the header `steps-called`:
//!
//! ```text
//! holder series attempt [hash:attempt]... [=hash:attempt]...
//! ```
//!
//! An entry with `=` names the lookup from which a step's settled result came.
//!
//! The header is valid only while the record has the fencing token that `holder` identifies. A crash, or a version of
//! this crate that does not know the header, therefore makes all earlier lookups outdated.

use std::{collections::BTreeMap, fmt, str::FromStr};

use http::{HeaderName, StatusCode};
use sha2::{Digest as _, Sha256};

use crate::{
    fingerprint::{Digest, json},
    response::{Encoder, StoredResponse},
    store::{
        Phase, Record, State, StoredStep, Summary, Token,
        steps::{Flag, name_hash},
    },
};

static CALLED: HeaderName = HeaderName::from_static("steps-called");

/// The last calls of a record, as one of its owners has left it.
#[derive(Debug, Clone)]
pub(in crate::run) struct LastCalls {
    holder: u32,
    /// Identifies the chain of attempts that has passed this header on. A released key counts from 1 again, so an
    /// attempt number alone may refer to a different record.
    series: u32,
    /// The last attempt that may have had any side effect.
    any: u32,
    /// The steps whose last call is earlier than that, by the hashes of their names, and the entries with `=`.
    earlier: BTreeMap<String, u32>,
}

/// The attempt that an operator has looked up. Its text form is the CLI's `attempt_id` field, or just the attempt
/// number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LookedUp {
    /// The number of the attempt.
    pub attempt: u32,
    series: Option<u32>,
}

impl LastCalls {
    /// Assumes that the attempt with this token has called every step.
    pub(in crate::run) fn assumed(token: Token, attempt: u32) -> Self {
        Self { holder: tag(token), series: tag(token), any: attempt, earlier: BTreeMap::new() }
    }

    pub(in crate::run) fn of(record: &Record) -> Self {
        let mut calls = Self::assumed(record.token, record.attempt);
        calls.read(record.steps.as_ref());
        calls
    }

    /// Replaces the assumption with the header that the same owner has written, if there is one.
    pub(in crate::run) fn read(&mut self, steps: Option<&StoredResponse>) {
        let written = steps.filter(|steps| !steps.is_sealed()).and_then(|steps| {
            let (response, _) = steps.decode();
            Self::parse(response.headers().get(&CALLED)?.to_str().ok()?)
        });
        if let Some(written) = written.filter(|written| written.holder == self.holder && written.any <= self.any) {
            *self = written;
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut hex = || u32::from_str_radix(words.next()?, 16).ok();
        let holder = hex()?;
        let series = hex()?;
        let any = words.next()?.parse().ok()?;
        let step = |word: &str| word.split_once(':').and_then(|(hash, at)| Some((hash.to_owned(), at.parse().ok()?)));
        Some(Self { holder, series, any, earlier: words.map(step).collect::<Option<_>>()? })
    }

    fn of_step(&self, name: &str) -> u32 {
        self.earlier.get(&name_hash(name)).copied().unwrap_or(self.any)
    }

    /// Notes that an operator has settled this step after looking up `attempt`.
    pub(in crate::run) fn note_lookup(&mut self, name: &str, attempt: u32) {
        let newest = self.earlier.entry(lookup_entry(name)).or_default();
        *newest = attempt.max(*newest);
    }

    /// Adds an attempt that may have had side effects, but has not called these steps.
    pub(in crate::run) fn and<'a>(&self, attempt: u32, uncalled: impl Iterator<Item = &'a str>) -> Self {
        let mut earlier = BTreeMap::new();
        for name in uncalled {
            earlier.insert(name_hash(name), self.of_step(name));
            earlier.extend(self.earlier.get_key_value(&lookup_entry(name)).map(|(entry, at)| (entry.clone(), *at)));
        }
        Self { any: attempt, earlier, ..*self }
    }

    /// Adds the header to the final step list of the owner with this token and attempt, unless it would add no
    /// information.
    pub(in crate::run) fn write(&self, steps: StoredResponse, token: Token, attempt: u32) -> StoredResponse {
        if self.any == attempt && self.earlier.is_empty() || steps.is_sealed() {
            return steps;
        }
        let mut words = vec![format!("{:08x} {:08x} {}", tag(token), self.series, self.any)];
        words.extend(self.earlier.iter().map(|(hash, attempt)| format!("{hash}:{attempt}")));
        let (mut head, body) = steps.decode().0.into_parts();
        head.headers.insert(&CALLED, words.join(" ").try_into().expect("it was a header, or has only digits"));
        let mut encoder = Encoder::new(StatusCode::OK, &head.headers, |_| true, body.len());
        encoder.push(&body);
        encoder.finish(None, |_| true)
    }
}

impl LookedUp {
    /// Returns this record's attempt. A lookup is inconclusive if the record is in flight, so such a record gives
    /// attempt 0, which `check` rejects.
    #[must_use]
    pub fn of(record: &Record) -> Self {
        let attempt = if let State::InFlight { .. } = record.state { 0 } else { record.attempt };
        Self { attempt, series: Some(series(record)) }
    }

    /// Returns a listed record's attempt without a lookup, or `None` if it is in flight. Any takeover outdates it.
    #[must_use]
    pub fn listed(summary: &Summary) -> Option<Self> {
        let series = match summary.phase {
            Phase::InFlight { .. } => return None,
            Phase::Abandoned { .. } => tag(summary.token?),
            Phase::Completed { .. } => !tag(summary.token?),
        };
        Some(Self { attempt: summary.attempt, series: Some(series) })
    }

    /// Returns whether this is an `attempt_id`. A number can also match a later record of the same key.
    #[must_use]
    pub fn is_exact(self) -> bool {
        self.series.is_some()
    }

    /// Checks that the lookup still holds for the step with this name, or else for the whole key.
    ///
    /// # Errors
    ///
    /// Returns a message that explains why the lookup is outdated.
    pub fn check(self, record: &Record, step: Option<&str>, is_retraction: bool) -> Result<(), String> {
        if let State::Completed(response) = &record.state {
            let why = || outdated(&format!("it did not show this response of the key, {}", response.status()));
            return if self == Self::of(record) { Ok(()) } else { Err(why()) };
        }
        let calls = LastCalls::of(record);
        let attempt = self.attempt;
        let last = step.map_or(calls.any, |name| calls.of_step(name));
        let is_settled = |stored: &StoredStep| Some(stored.name()) == step && stored.flags.has(Flag::Settled);
        let has_result = || record.decode_steps().is_ok_and(|steps| steps.iter().any(is_settled));
        // A listing that could not read the steps has identified the attempt by its token.
        let is_foreign = |own| own != series(record) && own != tag(record.token);
        let why = match step {
            _ if attempt == 0 => "the key was not abandoned at that time".to_owned(),
            Some(name) if last > attempt => format!("attempt {last} may have called the step {name:?} since"),
            None if last > attempt => format!("attempt {last} may have had a side effect since"),
            _ if attempt > record.attempt || self.series.is_some_and(is_foreign) => {
                format!(
                    "this record has had no such attempt {attempt}, so the key may have been released and run again"
                )
            }
            // Otherwise rerunning an old script would undo a correction, and the step's side effect would happen twice.
            Some(name) if is_retraction && attempt < record.attempt && has_result() => {
                format!("the step {name:?} has been settled, perhaps after a later lookup")
            }
            _ => return Ok(()),
        };
        Err(outdated(&why))
    }

    /// Checks that a result does not undo a correction. `may_correct` allows a second result from the same lookup.
    ///
    /// Returns a warning if the result replaces a finding that the lookup may not have shown.
    ///
    /// # Errors
    ///
    /// Returns a message if the step has a different result that this lookup must not replace.
    pub fn check_result(
        self,
        record: &Record,
        name: &str,
        result: &str,
        may_correct: bool,
    ) -> Result<Option<String>, String> {
        let steps = record.decode_steps().unwrap_or_default();
        // Each command counts as an attempt, so a lookup of the latest attempt has shown every finding.
        let step = steps.iter().find(|step| step.name() == name && self.attempt < record.attempt);
        let Some(step) = step else { return Ok(None) };
        let Some(settled) = step.result().filter(|_| step.flags.has(Flag::Settled)) else {
            // A retraction is no reason to reject a result, because the side effect could then happen twice.
            let is_retracted = step.flags.has(Flag::Retracted) && !step.may_have_taken_effect();
            return Ok(is_retracted.then(|| format!("this result replaces the retraction of the step {name:?}")));
        };
        // The flag means that a recovery has found the settled result to have the wrong type.
        if result_hash(settled) == result_hash(result) || step.flags.has(Flag::Rejected) {
            return Ok(None);
        }
        // A retry sets no flag. If one has run and the result is still unread, its type is probably wrong.
        let may_correct = may_correct || !record.is_resumed();
        let source = LastCalls::of(record).earlier.get(&lookup_entry(name)).copied().unwrap_or(self.attempt);
        if self.attempt < source || self.attempt == source && !may_correct {
            return Err(outdated(&format!("the step {name:?} has been settled with a different result since")));
        }
        Ok(Some(format!("this result replaces a different result of the step {name:?}")))
    }
}

impl fmt::Display for LookedUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.attempt)?;
        self.series.map_or(Ok(()), |series| write!(f, "-{series:08x}"))
    }
}

impl FromStr for LookedUp {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (attempt, series) = match text.split_once('-') {
                Some((attempt, hex)) if hex.len() == 8 => (attempt, Some(u32::from_str_radix(hex, 16).ok()?)),
                _ => (text, None),
            };
            Some(Self { attempt: attempt.parse().ok().filter(|attempt| *attempt > 0)?, series })
        };
        parse().ok_or("must be the attempt ID that `list` or `show` has printed, such as 1-5f0c2a9e")
    }
}

/// Returns the same hash for all spellings of a step's JSON result.
#[must_use]
pub fn result_hash(result: &str) -> [u8; 32] {
    Sha256::digest(json::exact(result.as_bytes()).as_deref().unwrap_or(result.as_bytes())).into()
}

fn lookup_entry(name: &str) -> String {
    format!("={}", name_hash(name))
}

/// Returns a record's series, which does not depend on its attempt number.
fn series(record: &Record) -> u32 {
    // A slow run can complete its abandoned record with the same token, and that must outdate a lookup too.
    if let State::Completed(_) = record.state {
        return !tag(record.token);
    }
    let mut calls = LastCalls::assumed(record.token, u32::MAX);
    calls.read(record.steps.as_ref());
    calls.series
}

fn outdated(why: &str) -> String {
    format!("the lookup is outdated, because {why}; list the key and look it up again")
}

fn tag(token: Token) -> u32 {
    u32::from_str_radix(&Digest::of(token.as_uuid().as_bytes()).digits(8), 16).expect("it has eight digits")
}
