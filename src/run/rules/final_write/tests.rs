//! Tests the choice of the final write for every combination of facts.

use std::mem::discriminant;

use http::StatusCode;

use super::*;

const KINDS: [ResponseKind; 5] = [
    ResponseKind::Success,
    ResponseKind::StatedError,
    ResponseKind::FinalError,
    ResponseKind::RetryableError,
    ResponseKind::Missing,
];
const EFFECTS: [Effects; 6] =
    [Effects::None, Effects::Finished, Effects::StepInDoubt, Effects::Failed, Effects::CommitInDoubt, Effects::Misused];
const RESTRICTIONS: [Restriction; 5] =
    [Restriction::None, Restriction::Doubtful, Restriction::Errors, Restriction::Commits, Restriction::Everything];
const HISTORIES: [StepHistory; 5] = [
    StepHistory::Empty,
    StepHistory::Unread,
    StepHistory::IntentOnly,
    StepHistory::HalfDone,
    StepHistory::HalfDoneWithUnsavedChoice,
];

fn every_combination() -> impl Iterator<Item = (ResponseKind, RunFacts)> {
    let facts = |(effects, restriction), bits: usize| RunFacts {
        mode: [Mode::Plain, Mode::Resumable][bits / 128],
        attempt: if bits & 1 > 0 { 2 } else { 1 },
        effects,
        restriction,
        has_writes: bits & 2 > 0,
        history: HISTORIES[(bits >> 2 & 7).min(4)],
        may_miss_steps: bits & 32 > 0,
        needs_settling: bits & 64 > 0,
    };
    let pairs = EFFECTS.into_iter().flat_map(|effects| RESTRICTIONS.map(|restriction| (effects, restriction)));
    let all = pairs.flat_map(move |pair| (0..2 * 128).map(move |bits| facts(pair, bits)));
    all.flat_map(|facts| KINDS.map(|response_kind| (response_kind, facts)))
}

/// The combinations for work that is not resumable, and that neither another run nor a recovery can contradict. Tests
/// of their own cover those two cases.
fn all() -> impl Iterator<Item = (ResponseKind, RunFacts)> {
    every_combination().filter(|(_, facts)| {
        facts.mode != Mode::Resumable
            && !facts.may_miss_steps
            && matches!(facts.history, StepHistory::Empty | StepHistory::Unread)
    })
}

fn is_retried(response_kind: ResponseKind) -> bool {
    matches!(response_kind, ResponseKind::RetryableError | ResponseKind::Missing)
}

fn complete(response_kind: ResponseKind) -> WorkReport {
    WorkReport::new(FinalWrite::Complete(StoredResponse::not_replayable(StatusCode::OK)), response_kind)
}

#[test]
fn a_response_is_stored_or_asks_for_a_retry() {
    for (response_kind, facts) in all() {
        match judge(complete(response_kind), facts) {
            (FinalWrite::Complete(_), gets) => {
                assert!(gets == ClientGets::Own && facts.effects < Effects::CommitInDoubt)
            }
            (FinalWrite::Abandon, gets) => {
                assert!(facts.effects > Effects::Finished || facts.restriction >= Restriction::Errors);
                assert_eq!(gets == ClientGets::Own, is_retried(response_kind));
            }
            (FinalWrite::Release, _) => panic!("{response_kind:?} with {facts:?} releases the key"),
        }
    }
}

#[test]
fn over_an_unresolved_step_no_error_is_final_and_no_write_commits() {
    for (response_kind, facts) in all().filter(|(_, facts)| facts.effects <= Effects::Finished) {
        let least = match response_kind {
            ResponseKind::FinalError | ResponseKind::RetryableError | ResponseKind::Missing => Restriction::Errors,
            ResponseKind::Success if facts.has_writes => Restriction::Commits,
            ResponseKind::Success | ResponseKind::StatedError => Restriction::Everything,
        };
        assert_eq!(matches!(judge(complete(response_kind), facts).0, FinalWrite::Abandon), facts.restriction >= least);
    }
}

#[test]
fn no_error_looks_final_while_a_record_stays_half_done() {
    for (response_kind, facts) in
        all().filter(|(response_kind, facts)| facts.history.is_half_done() && *response_kind != ResponseKind::Success)
    {
        for final_write in [FinalWrite::Release, FinalWrite::Abandon] {
            if let (FinalWrite::Abandon, gets) = judge(WorkReport::new(final_write, response_kind), facts) {
                assert_eq!(gets == ClientGets::Own, is_retried(response_kind));
            }
        }
    }
}

#[test]
fn no_refusal_looks_final_if_another_run_may_have_begun_a_step() {
    for (_, facts) in all() {
        for report in
            [complete(ResponseKind::FinalError), WorkReport::new(FinalWrite::Release, ResponseKind::FinalError)]
        {
            assert_eq!(judge(report, RunFacts { may_miss_steps: true, ..facts }).1, ClientGets::NotCommitted);
        }
    }
}

fn resumable() -> impl Iterator<Item = (ResponseKind, RunFacts)> {
    all().map(|(response_kind, facts)| (response_kind, RunFacts { mode: Mode::Resumable, ..facts }))
}

#[test]
fn resumable_work_frees_its_key_unless_something_may_have_taken_effect() {
    for (response_kind, facts) in resumable() {
        let (final_write, _) = judge(WorkReport::new(FinalWrite::Release, response_kind), facts);
        assert_eq!(
            matches!(final_write, FinalWrite::Release),
            facts.effects < Effects::CommitInDoubt && !facts.history.is_half_done()
        );
    }
}

#[test]
fn no_response_of_half_done_resumable_work_is_final_after_a_failure() {
    for (response_kind, facts) in resumable().filter(|(_, facts)| facts.history.is_half_done()) {
        if facts.restriction == Restriction::Everything || facts.effects >= Effects::Failed {
            let (final_write, gets) = judge(complete(response_kind), facts);
            assert!(matches!(final_write, FinalWrite::Abandon));
            assert_eq!(gets == ClientGets::Own, is_retried(response_kind));
        }
    }
}

#[test]
fn only_a_first_run_without_effects_frees_its_key() {
    for (response_kind, facts) in all() {
        let (final_write, _) = judge(WorkReport::new(FinalWrite::Release, response_kind), facts);
        let is_untouched = (facts.effects, facts.attempt) == (Effects::None, 1);
        assert_eq!(matches!(final_write, FinalWrite::Release), is_untouched);
    }
}

#[test]
fn no_refusal_is_sent_unconfirmed_if_a_recovery_could_contradict_it() {
    let is_refusal = |(response_kind, _): &(ResponseKind, RunFacts)| {
        matches!(response_kind, ResponseKind::FinalError | ResponseKind::StatedError)
    };
    for (response_kind, facts) in all().chain(resumable()).filter(is_refusal) {
        let history =
            if facts.history.is_half_done() { StepHistory::HalfDoneWithUnsavedChoice } else { StepHistory::IntentOnly };
        let facts = RunFacts { history, ..facts };
        for report in [complete(response_kind), WorkReport::new(FinalWrite::Release, response_kind)] {
            assert_ne!(judge(report, facts).1, ClientGets::Own, "{response_kind:?} with {facts:?}");
        }
    }
}

#[test]
fn a_run_without_a_response_releases_only_untouched_resumable_work_that_would_be_blocked() {
    for (_, facts) in every_combination().filter(|(response_kind, _)| *response_kind == ResponseKind::Missing) {
        let is_untouched =
            facts.mode == Mode::Resumable && !facts.history.is_half_done() && facts.effects < Effects::CommitInDoubt;
        let is_released = is_untouched && (facts.needs_settling || facts.effects == Effects::Failed);
        match judge(WorkReport::interrupted(), facts) {
            (FinalWrite::Release, ClientGets::Own) if is_released => {}
            (FinalWrite::Abandon, ClientGets::Own) if !is_released => {}
            judged => panic!("{judged:?} with {facts:?}"),
        }
    }
}

#[test]
fn a_guard_against_reruns_changes_nothing_for_a_run_with_a_response() {
    let has_response = |response_kind| response_kind != ResponseKind::Missing;
    for (response_kind, facts) in
        every_combination().filter(|(kind, facts)| has_response(*kind) && facts.needs_settling)
    {
        let judged = |needs_settling| {
            let reports = [FinalWrite::Release, FinalWrite::Abandon].map(|write| WorkReport::new(write, response_kind));
            let reports = reports.into_iter().chain([complete(response_kind)]);
            let judged = reports.map(|report| judge(report, RunFacts { needs_settling, ..facts }));
            Vec::from_iter(judged.map(|(final_write, gets)| (discriminant(&final_write), gets)))
        };
        assert_eq!(judged(true), judged(false), "{response_kind:?} with {facts:?}");
    }
}
