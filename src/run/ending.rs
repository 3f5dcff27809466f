//! Decides how a run ends and what its client gets. Uses no clock and no store.

use crate::response::StoredResponse;

/// What the work says about itself.
#[derive(Debug)]
pub(crate) struct Report {
    /// How it wants its run to end.
    pub(crate) ending: Ending,
    pub(crate) meaning: Meaning,
    /// Whether its writes in the transaction of the run count.
    pub(crate) commits: bool,
    /// Whether its response is still being produced. A commit stores the ending now, and otherwise another report follows.
    pub(crate) is_partial: bool,
}

/// How a claim ends.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The response is stored.
    Complete(StoredResponse),
    /// Nothing was executed, so the key is free.
    Release,
    /// The key may have taken effect, under this claim or an earlier one.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// The work is done.
    Success,
    /// An error whose outcome the handler has stated itself.
    Verdict,
    /// An error that a client takes for final.
    Refusal,
    /// An error after which a client sends the request again.
    Failure,
}

/// What the engine knows about a run, from harmless to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effects {
    None,
    /// A step has finished, or another run had the record.
    Finished,
    /// A step was dropped half way or is still running.
    StepInDoubt,
    /// A step or the transaction has failed through no fault of the work, so an error of the work is not its answer.
    Failed,
    /// What the work believes about a transaction may be false.
    CommitInDoubt,
}

/// What the client of a run gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientGets {
    Own,
    /// A request to retry, because the response looks final and is not stored.
    NotCommitted,
}

impl Report {
    pub(crate) fn new(ending: Ending, meaning: Meaning) -> Self {
        let commits = meaning == Meaning::Success && matches!(ending, Ending::Complete(_));
        Self { ending, meaning, commits, is_partial: false }
    }

    pub(crate) fn interrupted() -> Self {
        Self::new(Ending::Abandon, Meaning::Failure)
    }

    pub(crate) fn nothing_done() -> Self {
        Self::new(Ending::Release, Meaning::Failure)
    }

    /// Returns whether the client will rely on the response, so a commit in doubt has to be resolved first.
    pub(super) fn needs_certainty(&self) -> bool {
        self.meaning != Meaning::Failure && !matches!(self.ending, Ending::Abandon)
    }
}

impl Ending {
    /// Replaces the response by the fact that there was one.
    pub(super) fn reduce(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

/// A final response is stored, and a response that is not stored asks for a retry.
pub(super) fn decide(report: Report, effects: Effects, attempt: u32) -> (Ending, ClientGets) {
    // A handler that overlooks a failure and reports a success has done its work. Discarding that would run it twice.
    let tolerated = match report.meaning {
        Meaning::Success => Effects::Failed,
        Meaning::Verdict => Effects::StepInDoubt,
        Meaning::Refusal | Meaning::Failure => Effects::Finished,
    };
    let unstored = if report.meaning == Meaning::Failure { ClientGets::Own } else { ClientGets::NotCommitted };
    match report.ending {
        Ending::Complete(response) if effects <= tolerated => (Ending::Complete(response), ClientGets::Own),
        Ending::Complete(_) => (Ending::Abandon, unstored),
        Ending::Release if effects == Effects::None && attempt == 1 => (Ending::Release, ClientGets::Own),
        Ending::Release if effects == Effects::CommitInDoubt => (Ending::Abandon, unstored),
        // This run may have done nothing, but the next one has to learn of the earlier ones.
        Ending::Release | Ending::Abandon => (Ending::Abandon, ClientGets::Own),
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    const MEANINGS: [Meaning; 4] = [Meaning::Success, Meaning::Verdict, Meaning::Refusal, Meaning::Failure];
    const EFFECTS: [Effects; 5] =
        [Effects::None, Effects::Finished, Effects::StepInDoubt, Effects::Failed, Effects::CommitInDoubt];

    fn all() -> impl Iterator<Item = (Meaning, Effects, u32)> {
        MEANINGS
            .into_iter()
            .flat_map(|meaning| EFFECTS.into_iter().flat_map(move |e| [(meaning, e, 1), (meaning, e, 2)]))
    }

    #[test]
    fn a_response_is_stored_or_asks_for_a_retry() {
        for (meaning, effects, attempt) in all() {
            let report = Report::new(Ending::Complete(StoredResponse::not_replayable(StatusCode::OK)), meaning);
            match decide(report, effects, attempt) {
                (Ending::Complete(_), gets) => assert!(gets == ClientGets::Own && effects != Effects::CommitInDoubt),
                (Ending::Abandon, gets) => {
                    assert!(effects > Effects::Finished);
                    assert_eq!(gets == ClientGets::Own, meaning == Meaning::Failure);
                }
                (Ending::Release, _) => panic!("{meaning:?} after {effects:?} frees the key"),
            }
        }
    }

    #[test]
    fn only_a_first_run_without_effects_frees_its_key() {
        for (meaning, effects, attempt) in all() {
            let (ending, _) = decide(Report::new(Ending::Release, meaning), effects, attempt);
            assert_eq!(matches!(ending, Ending::Release), (effects, attempt) == (Effects::None, 1));
        }
    }
}
