//! Detects that an operator's command rests on an outdated lookup.
//!
//! A charge has timed out in attempt 1. An operator looks it up at the gateway, and finds nothing. Meanwhile a retry
//! runs as attempt 2, and charges the card. If the operator now declared that the charge never happened, it could be
//! made twice. So a command can say which attempt was looked up ([`LookedUp`]). `run::admin` and the CLI then reject it
//! if a later attempt may have made the call since ([`LastCalls`]).
//!
//! A *step* is such a named call. An operator *settles* a step by entering its result, or *retracts* it by declaring
//! that it had no effect.
//!
//! An unfinished step is repeated without a write, so by default every attempt counts as a call of every step. An
//! attempt that knows which steps it did not call says so at its end, in the header `steps-called` of the record's step
//! list:
//!
//! ```text
//! holder   series   attempt [hash:attempt]... [=hash:attempt]...
//! 9b1d44c0 5f0c2a9e 3       <hash of "charge">:1
//! ```
//!
//! These words are the fields of [`LastCalls`], in order, and they are stored data. In the example, attempt 3 may have
//! had side effects, but "charge" was last called by attempt 1. So a lookup of attempt 1 still holds for that step.
//!
//! The header is valid only while the record has the [fencing token](../../../ARCHITECTURE.md#glossary) that `holder`
//! identifies. An attempt that crashes, or whose version of this crate does not know the header, therefore makes all
//! earlier lookups outdated.

use std::{cmp::Ordering, collections::BTreeMap, fmt, str::FromStr};

use http::{HeaderName, StatusCode};
use sha2::{Digest as _, Sha256};

use crate::{
    fingerprint::{Digest, json},
    response::{Encoder, StoredResponse},
    store::{
        Phase, Record, State, Summary, Token,
        steps::{Flag, name_hash},
    },
};

static CALLED: HeaderName = HeaderName::from_static("steps-called");

/// The number of hexadecimal digits in a [token's tag](token_tag), and so in a series.
const TAG_DIGITS: usize = 8;

/// The [`LookedUp::attempt`] of a record that was in flight. Real attempts count from 1.
const IN_FLIGHT: u32 = 0;

/// The last attempts that may have called the steps of a record, as one of the record's owners has left them.
#[derive(Debug, Clone)]
pub(in crate::run) struct LastCalls {
    /// The tag of that owner's fencing token.
    holder: u32,
    /// Identifies the chain of attempts that has passed this header on. A released key counts from 1 again, so an
    /// attempt number alone may refer to a different record.
    series: u32,
    /// The last attempt that may have had any side effect.
    last_attempt: u32,
    /// Attempt numbers under two kinds of keys:
    ///
    /// * Under a step's name hash, the last attempt that called the step, if later attempts are known not to have.
    /// * Under a step's [`lookup_key`], the attempt that an operator had looked up when they settled the step.
    entries: BTreeMap<String, u32>,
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
    /// Assumes that the attempt with this fencing token has called every step.
    pub(in crate::run) fn assumed(token: Token, attempt: u32) -> Self {
        let tag = token_tag(token);
        Self { holder: tag, series: tag, last_attempt: attempt, entries: BTreeMap::new() }
    }

    /// Returns what the record's header says. Without a valid header, its latest attempt has called every step.
    pub(in crate::run) fn of(record: &Record) -> Self {
        let mut calls = Self::assumed(record.token, record.attempt);
        calls.read(record.steps.as_ref());
        calls
    }

    /// Replaces the assumption with the header of this step list, if the same owner has written one.
    pub(in crate::run) fn read(&mut self, steps: Option<&StoredResponse>) {
        let Some(written) = steps.and_then(Self::from_step_list) else { return };
        if written.holder == self.holder && written.last_attempt <= self.last_attempt {
            *self = written;
        }
    }

    fn from_step_list(steps: &StoredResponse) -> Option<Self> {
        if steps.is_sealed() {
            return None;
        }
        let (response, _trailers) = steps.decode();
        let header = response.headers().get(&CALLED)?;
        Self::parse(header.to_str().ok()?)
    }

    fn parse(header: &str) -> Option<Self> {
        let mut words = header.split(' ');
        let holder = parse_tag(words.next()?)?;
        let series = parse_tag(words.next()?)?;
        let last_attempt = words.next()?.parse().ok()?;

        let mut entries = BTreeMap::new();
        for word in words {
            let (key, attempt) = word.split_once(':')?;
            entries.insert(key.to_owned(), attempt.parse().ok()?);
        }
        Some(Self { holder, series, last_attempt, entries })
    }

    /// Returns the last attempt that may have called the step with this name.
    fn last_call_of(&self, name: &str) -> u32 {
        self.entries.get(&name_hash(name)).copied().unwrap_or(self.last_attempt)
    }

    /// Returns the attempt that an operator had looked up when they settled the step with this name.
    fn lookup_of(&self, name: &str) -> Option<u32> {
        self.entries.get(&lookup_key(name)).copied()
    }

    /// Notes that an operator has settled this step after looking up `attempt`.
    pub(in crate::run) fn note_lookup(&mut self, name: &str, attempt: u32) {
        let newest = self.entries.entry(lookup_key(name)).or_default();
        *newest = attempt.max(*newest);
    }

    /// Returns the last calls after one more attempt, which may have had any side effect except in the `uncalled`
    /// steps.
    pub(super) fn with_attempt<'a>(&self, attempt: u32, uncalled: impl Iterator<Item = &'a str>) -> Self {
        let mut entries = BTreeMap::new();
        for name in uncalled {
            entries.insert(name_hash(name), self.last_call_of(name));
            if let Some(looked_up) = self.lookup_of(name) {
                entries.insert(lookup_key(name), looked_up);
            }
        }
        Self { last_attempt: attempt, entries, ..*self }
    }

    /// Adds the header to the final step list of the owner with this fencing token and attempt.
    ///
    /// Returns the list unchanged if it is encrypted, or if the header would only say what a reader assumes anyway.
    pub(in crate::run) fn write(&self, steps: StoredResponse, token: Token, attempt: u32) -> StoredResponse {
        let equals_assumption = self.last_attempt == attempt && self.entries.is_empty();
        if equals_assumption || steps.is_sealed() {
            return steps;
        }

        let holder = token_tag(token);
        let mut words = vec![format!("{holder:08x} {:08x} {}", self.series, self.last_attempt)];
        words.extend(self.entries.iter().map(|(key, attempt)| format!("{key}:{attempt}")));
        let header = words.join(" ").try_into().expect("it was a header, or has only digits");

        let (response, _trailers) = steps.decode();
        let (mut head, body) = response.into_parts();
        head.headers.insert(&CALLED, header);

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
        let attempt = match record.state {
            State::InFlight { .. } => IN_FLIGHT,
            State::Abandoned { .. } | State::Completed(_) => record.attempt,
        };
        Self { attempt, series: Some(series_of(record)) }
    }

    /// Returns a listed record's attempt without a lookup, or `None` if it is in flight. Any takeover outdates it.
    #[must_use]
    pub fn listed(summary: &Summary) -> Option<Self> {
        let series = match summary.phase {
            Phase::InFlight { .. } => return None,
            Phase::Abandoned { .. } => token_tag(summary.token?),
            Phase::Completed { .. } => completed_series(summary.token?),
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
            if self == Self::of(record) {
                return Ok(());
            }
            return Err(outdated(&format!("it did not show this response of the key, {}", response.status())));
        }
        if self.attempt == IN_FLIGHT {
            return Err(outdated("the key was not abandoned at that time"));
        }

        self.check_no_later_call(record, step)?;
        self.check_same_record(record)?;

        // A step that may have been settled after the lookup must not be retracted. Otherwise rerunning an old script
        // would undo that correction, and the step's side effect would happen twice.
        if let Some(name) = step
            && is_retraction
            && self.attempt < record.attempt
            && is_settled(record, name)
        {
            return Err(outdated(&format!("the step {name:?} has been settled, perhaps after a later lookup")));
        }
        Ok(())
    }

    /// Checks that no attempt since the lookup may have called this step, or else have had any side effect.
    fn check_no_later_call(self, record: &Record, step: Option<&str>) -> Result<(), String> {
        let calls = LastCalls::of(record);
        let last = step.map_or(calls.last_attempt, |name| calls.last_call_of(name));
        if last <= self.attempt {
            return Ok(());
        }

        let why = match step {
            Some(name) => format!("attempt {last} may have called the step {name:?} since"),
            None => format!("attempt {last} may have had a side effect since"),
        };
        Err(outdated(&why))
    }

    /// Checks that the lookup concerned this record, and not an earlier record of the same key.
    fn check_same_record(self, record: &Record) -> Result<(), String> {
        // A listing cannot always read the header. It then uses the tag of the fencing token as the series, so either
        // is accepted.
        let is_other_series =
            self.series.is_some_and(|series| series != series_of(record) && series != token_tag(record.token));

        let attempt = self.attempt;
        if attempt > record.attempt || is_other_series {
            return Err(outdated(&format!(
                "this record has had no such attempt {attempt}, so the key may have been released and run again"
            )));
        }
        Ok(())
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
        // Each command counts as an attempt, so a lookup of the latest attempt has shown every finding.
        if self.attempt >= record.attempt {
            return Ok(None);
        }
        let steps = record.decode_steps().unwrap_or_default();
        let Some(step) = steps.iter().find(|step| step.name() == name) else { return Ok(None) };

        let settled_result = if step.flags.has(Flag::Settled) { step.result() } else { None };
        let Some(settled_result) = settled_result else {
            // A retraction is no reason to reject a result, because the side effect could then happen twice.
            let is_retracted = step.flags.has(Flag::Retracted) && !step.may_have_taken_effect();
            return Ok(is_retracted.then(|| format!("this result replaces the retraction of the step {name:?}")));
        };

        // A recovery sets this flag if it finds that the settled result has the wrong type.
        let is_known_to_be_wrong = step.flags.has(Flag::Rejected);
        if is_known_to_be_wrong || result_hash(settled_result) == result_hash(result) {
            return Ok(None);
        }

        // The record is no longer marked as resumed once a further attempt has run. That attempt would have made the
        // result permanent if it could read it. So the result's type is probably wrong, although only a recovery sets
        // `Flag::Rejected` to say so.
        let may_correct = may_correct || !record.is_resumed();
        // The result from the newer lookup wins.
        let earlier_lookup = LastCalls::of(record).lookup_of(name).unwrap_or(self.attempt);
        let may_replace = match self.attempt.cmp(&earlier_lookup) {
            Ordering::Less => false,
            Ordering::Equal => may_correct,
            Ordering::Greater => true,
        };
        if !may_replace {
            return Err(outdated(&format!("the step {name:?} has been settled with a different result since")));
        }
        Ok(Some(format!("this result replaces a different result of the step {name:?}")))
    }

    /// Parses an attempt ID such as `1-5f0c2a9e`, or an attempt number alone.
    fn parse(text: &str) -> Option<Self> {
        let (attempt, series) = match text.split_once('-') {
            Some((attempt, series)) if series.len() == TAG_DIGITS => (attempt, Some(parse_tag(series)?)),
            _ => (text, None),
        };
        let attempt = attempt.parse().ok()?;
        (attempt != IN_FLIGHT).then_some(Self { attempt, series })
    }
}

impl fmt::Display for LookedUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.attempt)?;
        if let Some(series) = self.series {
            write!(f, "-{series:08x}")?;
        }
        Ok(())
    }
}

impl FromStr for LookedUp {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or("must be the attempt ID that `list` or `show` has printed, such as 1-5f0c2a9e")
    }
}

/// Returns the same hash for all spellings of a step's JSON result.
#[must_use]
pub fn result_hash(result: &str) -> [u8; 32] {
    let canonical = json::exact(result.as_bytes());
    let bytes = canonical.as_deref().unwrap_or(result.as_bytes());
    Sha256::digest(bytes).into()
}

/// Returns whether an operator has settled the step with this name, and no attempt has read that result yet.
fn is_settled(record: &Record, name: &str) -> bool {
    let Ok(steps) = record.decode_steps() else { return false };
    steps.iter().any(|step| step.name() == name && step.flags.has(Flag::Settled))
}

/// Returns the key of the header's entry that names the lookup from which a step's settled result came.
fn lookup_key(name: &str) -> String {
    format!("={}", name_hash(name))
}

/// Returns a record's [series](LastCalls::series), which tells it from earlier records of the same key.
fn series_of(record: &Record) -> u32 {
    if let State::Completed(_) = record.state {
        return completed_series(record.token);
    }

    // With the highest possible attempt, `read` accepts a header with any attempt number.
    let mut calls = LastCalls::assumed(record.token, u32::MAX);
    calls.read(record.steps.as_ref());
    calls.series
}

/// Returns the series of a completed record.
///
/// A slow run can complete its abandoned record with the same fencing token. That must outdate a lookup too, so the
/// bits of the tag are inverted.
fn completed_series(token: Token) -> u32 {
    !token_tag(token)
}

/// Returns a short hash that identifies a fencing token.
fn token_tag(token: Token) -> u32 {
    let digits = Digest::of(token.as_uuid().as_bytes()).digits(TAG_DIGITS);
    parse_tag(&digits).expect("it has eight digits")
}

fn parse_tag(digits: &str) -> Option<u32> {
    u32::from_str_radix(digits, 16).ok()
}

/// Returns the message that rejects an outdated lookup.
fn outdated(why: &str) -> String {
    format!("the lookup is outdated, because {why}; list the key and look it up again")
}
