//! The rules for the end of a run, over every combination of what the engine can know.

use http::StatusCode;

use super::*;

const MEANINGS: [Meaning; 4] = [Meaning::Success, Meaning::Verdict, Meaning::Refusal, Meaning::Failure];
const EFFECTS: [Effects; 6] =
    [Effects::None, Effects::Finished, Effects::StepInDoubt, Effects::Failed, Effects::CommitInDoubt, Effects::Misused];
const DEBTS: [Debt; 5] = [Debt::None, Debt::Doubtful, Debt::Errors, Debt::Commits, Debt::Everything];

fn all() -> impl Iterator<Item = (Meaning, Known)> {
    let known = |(effects, debt), bits: u32| Known {
        mode: Mode::Tracked,
        attempt: 1 + (bits & 1),
        effects,
        debt,
        has_writes: bits & 2 > 0,
        is_half_done: bits & 4 > 0,
        looks_half_done: false,
        has_unsaved: false,
        is_behind: false,
        guards_reruns: false,
    };
    let pairs = EFFECTS.into_iter().flat_map(|effects| DEBTS.map(|debt| (effects, debt)));
    let all = pairs.flat_map(move |pair| (0..8).map(move |bits| known(pair, bits)));
    all.flat_map(|known| MEANINGS.map(|meaning| (meaning, known)))
}

fn complete(meaning: Meaning) -> Report {
    Report::new(Ending::Complete(StoredResponse::not_replayable(StatusCode::OK)), meaning)
}

#[test]
fn a_response_is_stored_or_asks_for_a_retry() {
    for (meaning, known) in all() {
        match judge(complete(meaning), known) {
            (Ending::Complete(_), gets) => {
                assert!(gets == ClientGets::Own && known.effects < Effects::CommitInDoubt)
            }
            (Ending::Abandon, gets) => {
                assert!(known.effects > Effects::Finished || known.debt >= Debt::Errors);
                assert_eq!(gets == ClientGets::Own, meaning == Meaning::Failure);
            }
            (Ending::Release, _) => panic!("{meaning:?} with {known:?} frees the key"),
        }
    }
}

#[test]
fn over_a_debt_no_error_is_final_and_no_write_commits() {
    for (meaning, known) in all().filter(|(_, known)| known.effects <= Effects::Finished) {
        let least = match meaning {
            Meaning::Refusal | Meaning::Failure | Meaning::Missing => Debt::Errors,
            Meaning::Success if known.has_writes => Debt::Commits,
            Meaning::Success | Meaning::Verdict => Debt::Everything,
        };
        assert_eq!(matches!(judge(complete(meaning), known).0, Ending::Abandon), known.debt >= least);
    }
}

#[test]
fn no_error_looks_final_while_a_record_stays_half_done() {
    for (meaning, known) in all().filter(|(meaning, known)| known.is_half_done && *meaning != Meaning::Success) {
        for ending in [Ending::Release, Ending::Abandon] {
            if let (Ending::Abandon, gets) = judge(Report::new(ending, meaning), known) {
                assert_eq!(gets == ClientGets::Own, meaning == Meaning::Failure);
            }
        }
    }
}

#[test]
fn no_refusal_looks_final_if_another_run_may_have_begun_a_step() {
    for (_, known) in all() {
        for report in [complete(Meaning::Refusal), Report::new(Ending::Release, Meaning::Refusal)] {
            assert_eq!(judge(report, Known { is_behind: true, ..known }).1, ClientGets::NotCommitted);
        }
    }
}

fn resumable() -> impl Iterator<Item = (Meaning, Known)> {
    all().map(|(meaning, known)| (meaning, Known { mode: Mode::Resumable, ..known }))
}

#[test]
fn resumable_work_frees_its_key_unless_something_may_have_taken_effect() {
    for (meaning, known) in resumable() {
        let (ending, _) = judge(Report::new(Ending::Release, meaning), known);
        assert_eq!(matches!(ending, Ending::Release), known.effects < Effects::CommitInDoubt && !known.is_half_done);
    }
}

#[test]
fn no_response_of_half_done_resumable_work_is_final_after_a_failure() {
    for (meaning, known) in resumable().filter(|(_, known)| known.is_half_done) {
        if known.debt == Debt::Everything || known.effects >= Effects::Failed {
            let (ending, gets) = judge(complete(meaning), known);
            assert!(matches!(ending, Ending::Abandon));
            assert_eq!(gets == ClientGets::Own, meaning == Meaning::Failure);
        }
    }
}

#[test]
fn only_a_first_run_without_effects_frees_its_key() {
    for (meaning, known) in all() {
        let (ending, _) = judge(Report::new(Ending::Release, meaning), known);
        let is_untouched = (known.effects, known.attempt) == (Effects::None, 1);
        assert_eq!(matches!(ending, Ending::Release), is_untouched);
    }
}

#[test]
fn no_refusal_is_sent_unconfirmed_if_a_recovery_could_contradict_it() {
    let is_refusal = |(meaning, _): &(Meaning, Known)| matches!(meaning, Meaning::Refusal | Meaning::Verdict);
    for (meaning, known) in all().chain(resumable()).filter(is_refusal) {
        let known = Known { looks_half_done: true, has_unsaved: true, ..known };
        for report in [complete(meaning), Report::new(Ending::Release, meaning)] {
            assert_ne!(judge(report, known).1, ClientGets::Own, "{meaning:?} with {known:?}");
        }
    }
}
