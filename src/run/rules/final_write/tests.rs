//! Tests the choice of the final write for every combination of facts.

use std::mem::discriminant;

use http::StatusCode;

use super::*;

/// The kind of a response, and the facts about its run.
type Case = (ResponseKind, RunFacts);

const KINDS: [ResponseKind; 5] = [
    ResponseKind::Success,
    ResponseKind::ExplicitError,
    ResponseKind::NonRetryableError,
    ResponseKind::RetryableError,
    ResponseKind::NoResponse,
];
const MODES: [ModeFacts; 7] = [
    ModeFacts::Plain(ReleaseLoss::Nothing),
    ModeFacts::Plain(ReleaseLoss::StepKey),
    ModeFacts::Plain(ReleaseLoss::EarlierRuns),
    ModeFacts::Resumable { abandoning_blocks_key: false, has_late_call: false },
    ModeFacts::Resumable { abandoning_blocks_key: false, has_late_call: true },
    ModeFacts::Resumable { abandoning_blocks_key: true, has_late_call: false },
    ModeFacts::Resumable { abandoning_blocks_key: true, has_late_call: true },
];
const EFFECTS: [Effects; 6] =
    [Effects::None, Effects::Finished, Effects::StepInDoubt, Effects::Failed, Effects::CommitInDoubt, Effects::Misused];
const RESTRICTIONS: [Restriction; 5] = [
    Restriction::None,
    Restriction::WarnOnly,
    Restriction::BlocksErrors,
    Restriction::BlocksCommits,
    Restriction::BlocksAll,
];
const HISTORIES: [StepHistory; 5] = [
    StepHistory::Empty,
    StepHistory::IntentOnly,
    StepHistory::HalfDone,
    StepHistory::HalfDoneWithUnsavedChoice,
    StepHistory::Unread,
];
const FLAG_PAIRS: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];

fn every_case() -> impl Iterator<Item = Case> {
    let mut all = Vec::new();
    for mode in MODES {
        for effects in EFFECTS {
            for restriction in RESTRICTIONS {
                for history in HISTORIES {
                    for (has_pending_writes, may_have_unseen_steps) in FLAG_PAIRS {
                        all.push(RunFacts {
                            mode,
                            effects,
                            restriction,
                            history,
                            has_pending_writes,
                            may_have_unseen_steps,
                        });
                    }
                }
            }
        }
    }
    all.into_iter().flat_map(|facts| KINDS.map(|kind| (kind, facts)))
}

/// Returns the cases that neither another run nor a recovery can contradict. The others have tests of their own.
fn uncontested_cases() -> impl Iterator<Item = Case> {
    every_case().filter(|(_, facts)| {
        !facts.may_have_unseen_steps && matches!(facts.history, StepHistory::Empty | StepHistory::Unread)
    })
}

fn plain_cases() -> impl Iterator<Item = Case> {
    uncontested_cases().filter(|(_, facts)| !is_resumable(facts))
}

fn resumable_cases() -> impl Iterator<Item = Case> {
    uncontested_cases().filter(|(_, facts)| is_resumable(facts))
}

fn is_resumable(facts: &RunFacts) -> bool {
    matches!(facts.mode, ModeFacts::Resumable { .. })
}

fn would_lose_step_key(facts: &RunFacts) -> bool {
    matches!(facts.mode, ModeFacts::Plain(ReleaseLoss::StepKey))
}

fn is_retried(kind: ResponseKind) -> bool {
    matches!(kind, ResponseKind::RetryableError | ResponseKind::NoResponse)
}

fn complete(kind: ResponseKind) -> WorkReport {
    WorkReport::new(FinalWrite::Complete(StoredResponse::not_replayable(StatusCode::OK)), kind)
}

fn release(kind: ResponseKind) -> WorkReport {
    WorkReport::new(FinalWrite::Release, kind)
}

fn abandon(kind: ResponseKind) -> WorkReport {
    WorkReport::new(FinalWrite::Abandon, kind)
}

#[test]
fn a_response_is_stored_or_asks_for_a_retry() {
    for (kind, facts) in plain_cases() {
        let Conclusion { final_write, client_response } = choose_conclusion(complete(kind), facts);
        match final_write {
            FinalWrite::Complete(_) => {
                assert_eq!(client_response, ClientResponse::Original);
                assert!(facts.effects < Effects::CommitInDoubt);
            }
            FinalWrite::Abandon => {
                assert!(facts.effects > Effects::Finished || facts.restriction >= Restriction::BlocksErrors);
                assert_eq!(client_response == ClientResponse::Original, is_retried(kind));
            }
            FinalWrite::Release => panic!("{kind:?} with {facts:?} releases the key"),
        }
    }
}

#[test]
fn over_an_unresolved_step_no_error_is_final_and_no_write_commits() {
    for (kind, facts) in plain_cases().filter(|(_, facts)| facts.effects <= Effects::Finished) {
        let weakest_blocking = match kind {
            ResponseKind::NonRetryableError | ResponseKind::RetryableError | ResponseKind::NoResponse => {
                Restriction::BlocksErrors
            }
            ResponseKind::Success if facts.has_pending_writes => Restriction::BlocksCommits,
            ResponseKind::Success | ResponseKind::ExplicitError => Restriction::BlocksAll,
        };
        let final_write = choose_conclusion(complete(kind), facts).final_write;
        assert_eq!(matches!(final_write, FinalWrite::Abandon), facts.restriction >= weakest_blocking);
    }
}

#[test]
fn no_error_looks_final_while_a_record_stays_half_done() {
    let errors = plain_cases().filter(|(kind, _)| *kind != ResponseKind::Success);
    for (kind, facts) in errors.filter(|(_, facts)| facts.history.is_half_done()) {
        for report in [release(kind), abandon(kind)] {
            let conclusion = choose_conclusion(report, facts);
            if matches!(conclusion.final_write, FinalWrite::Abandon) {
                assert_eq!(conclusion.client_response == ClientResponse::Original, is_retried(kind));
            }
        }
    }
}

#[test]
fn no_refusal_looks_final_if_another_run_may_have_begun_a_step() {
    for (_, facts) in plain_cases() {
        let facts = RunFacts { may_have_unseen_steps: true, ..facts };
        for report in [complete(ResponseKind::NonRetryableError), release(ResponseKind::NonRetryableError)] {
            assert_eq!(choose_conclusion(report, facts).client_response, ClientResponse::NotCommitted);
        }
    }
}

#[test]
fn resumable_work_frees_its_key_unless_something_may_have_taken_effect() {
    for (kind, facts) in resumable_cases() {
        let final_write = choose_conclusion(release(kind), facts).final_write;
        let is_untouched = facts.effects < Effects::CommitInDoubt && !facts.history.is_half_done();
        assert_eq!(matches!(final_write, FinalWrite::Release), is_untouched);
    }
}

#[test]
fn no_response_of_half_done_resumable_work_is_final_after_a_failure() {
    for (kind, facts) in resumable_cases().filter(|(_, facts)| facts.history.is_half_done()) {
        if facts.restriction == Restriction::BlocksAll || facts.effects >= Effects::Failed {
            let conclusion = choose_conclusion(complete(kind), facts);
            assert!(matches!(conclusion.final_write, FinalWrite::Abandon));
            assert_eq!(conclusion.client_response == ClientResponse::Original, is_retried(kind));
        }
    }
}

#[test]
fn only_a_first_run_without_effects_frees_its_key() {
    for (kind, facts) in plain_cases().filter(|(_, facts)| !would_lose_step_key(facts)) {
        let final_write = choose_conclusion(release(kind), facts).final_write;
        let is_first_run = matches!(facts.mode, ModeFacts::Plain(ReleaseLoss::Nothing));
        assert_eq!(matches!(final_write, FinalWrite::Release), is_first_run && facts.effects == Effects::None);
    }
}

#[test]
fn a_release_that_would_change_the_step_keys_of_a_retry_abandons_the_record_instead() {
    for (kind, facts) in every_case().filter(|(_, facts)| would_lose_step_key(facts)) {
        let conclusion = choose_conclusion(release(kind), facts);
        if kind == ResponseKind::RetryableError {
            assert!(matches!(conclusion.final_write, FinalWrite::Abandon), "{facts:?}");
            assert_eq!(conclusion.client_response, ClientResponse::Original, "{facts:?}");
        } else {
            let is_released = matches!(conclusion.final_write, FinalWrite::Release);
            assert_eq!(is_released, facts.effects == Effects::None, "{kind:?} with {facts:?}");
        }
    }
}

#[test]
fn a_success_is_withheld_if_its_commit_has_failed_in_a_task() {
    let after_failed_commit = |has_late_call| RunFacts {
        mode: ModeFacts::Resumable { abandoning_blocks_key: false, has_late_call },
        effects: Effects::None,
        restriction: Restriction::BlocksAll,
        history: StepHistory::Empty,
        has_pending_writes: false,
        may_have_unseen_steps: false,
    };

    let in_handler = choose_conclusion(complete(ResponseKind::Success), after_failed_commit(false));
    assert!(matches!(in_handler.final_write, FinalWrite::Release));
    assert_eq!(in_handler.client_response, ClientResponse::Original);

    let in_task = choose_conclusion(complete(ResponseKind::Success), after_failed_commit(true));
    assert!(matches!(in_task.final_write, FinalWrite::Release));
    assert_eq!(in_task.client_response, ClientResponse::NotCommitted);
}

#[test]
fn a_late_call_only_withholds_a_response_that_was_to_be_stored_and_is_released() {
    for (kind, late) in every_case().filter(|(_, facts)| facts.mode.has_late_call()) {
        let abandoning_blocks_key = late.mode.abandoning_blocks_key();
        let timely = RunFacts { mode: ModeFacts::Resumable { abandoning_blocks_key, has_late_call: false }, ..late };

        for report in [release, abandon, complete] {
            let after_late_call = choose_conclusion(report(kind), late);
            let otherwise = choose_conclusion(report(kind), timely);
            assert_eq!(discriminant(&after_late_call.final_write), discriminant(&otherwise.final_write));

            let is_discarded =
                report(kind).final_write.stores_response() && matches!(otherwise.final_write, FinalWrite::Release);
            let expected = if is_discarded { ClientResponse::NotCommitted } else { otherwise.client_response };
            assert_eq!(after_late_call.client_response, expected, "{kind:?} with {late:?}");
        }
    }
}

#[test]
fn no_refusal_is_sent_unconfirmed_if_a_recovery_could_contradict_it() {
    let refusals = uncontested_cases()
        .filter(|(kind, _)| matches!(kind, ResponseKind::NonRetryableError | ResponseKind::ExplicitError));
    for (kind, facts) in refusals {
        let history =
            if facts.history.is_half_done() { StepHistory::HalfDoneWithUnsavedChoice } else { StepHistory::IntentOnly };
        let facts = RunFacts { history, ..facts };
        for report in [complete(kind), release(kind)] {
            let client_response = choose_conclusion(report, facts).client_response;
            assert_ne!(client_response, ClientResponse::Original, "{kind:?} with {facts:?}");
        }
    }
}

#[test]
fn a_run_without_a_response_releases_only_untouched_resumable_work_that_would_be_blocked() {
    for (_, facts) in every_case().filter(|(kind, _)| *kind == ResponseKind::NoResponse) {
        let is_untouched =
            is_resumable(&facts) && !facts.history.is_half_done() && facts.effects < Effects::CommitInDoubt;
        let is_released = is_untouched && (facts.mode.abandoning_blocks_key() || facts.effects == Effects::Failed);
        let expected = if is_released { FinalWrite::Release } else { FinalWrite::Abandon };

        let conclusion = choose_conclusion(WorkReport::interrupted(), facts);
        assert_eq!(discriminant(&conclusion.final_write), discriminant(&expected), "{conclusion:?} with {facts:?}");
        assert_eq!(conclusion.client_response, ClientResponse::Original, "{facts:?}");
    }
}

/// The rules for plain mode do not know whether abandoning blocks the key, so this concerns only resumable work.
#[test]
fn a_guard_against_reruns_changes_nothing_for_a_run_with_a_response() {
    let responses = every_case().filter(|(kind, _)| *kind != ResponseKind::NoResponse);
    for (kind, guarded) in responses.filter(|(_, facts)| facts.mode.abandoning_blocks_key()) {
        let mode = ModeFacts::Resumable { abandoning_blocks_key: false, has_late_call: guarded.mode.has_late_call() };
        let unguarded = RunFacts { mode, ..guarded };

        for report in [release, abandon, complete] {
            let with_guard = choose_conclusion(report(kind), guarded);
            let without_guard = choose_conclusion(report(kind), unguarded);
            assert_eq!(
                (discriminant(&with_guard.final_write), with_guard.client_response),
                (discriminant(&without_guard.final_write), without_guard.client_response),
                "{kind:?} with {guarded:?}"
            );
        }
    }
}
