//! How far the work of a key has got, across all of its attempts.
//!
//! The layer asks for the [`Progress`] before it classifies an error response, because the status alone does not show
//! whether the error is safe to store. For example, a 500 between a charge and its booking must not be stored. The
//! answer comes from the run's [journal](../../../ARCHITECTURE.md#the-map) and from its transaction.

use super::run::Run;
use crate::run::{
    journal::Journal,
    record::step_list::load_steps,
    rules::mode::Mode,
    state::context::{EarlierSteps, RunContext},
};

/// What the attempts of a key have done so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) started: Started,
    pub(crate) steps: Steps,
    pub(crate) side_effects: SideEffects,
    /// Whether a step other than a decision has finished. Only the warning about a stored error depends on this.
    pub(crate) has_finished_steps: bool,
}

/// The latest run that has called a step or a commit, or has begun its transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Started {
    #[default]
    Never,
    /// An earlier run has started something, or the record cannot be read.
    InEarlierRun,
    InThisRun,
}

/// Whether the work has steps or commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Steps {
    #[default]
    None,
    /// The record has a step list, but nothing in that list can have had a side effect. A transaction and an
    /// operator's `resume` write such a list.
    ListOnly,
    /// This run has called a step or a commit, an earlier run may have had a side effect in one, or the record cannot
    /// be read.
    Called,
}

/// Whether any attempt can have had a side effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SideEffects {
    /// This is the only answer in plain mode, where any code may have had a side effect.
    #[default]
    Possible,
    /// The only possible side effect is one nested run that has returned an error, which may be a business error.
    OnlyNestedError,
    RuledOut,
}

impl Run {
    /// Returns what the attempts of this run's key have done. After a takeover, this may have to read the record.
    pub(crate) async fn progress(&self) -> Progress {
        let run = &*self.context;
        let is_record_unreadable = run.attempt.is_rerun() && load_steps(run).await.is_err();

        let state = run.state();
        let journal = state.journal();
        let steps = if is_record_unreadable { Steps::Called } else { Steps::of(journal) };
        Progress {
            started: Started::of(run, journal, steps),
            steps,
            side_effects: SideEffects::of(run, journal),
            has_finished_steps: journal.is_some_and(Journal::has_finished_steps),
        }
    }
}

impl Started {
    fn of(run: &RunContext, journal: Option<&Journal>, steps: Steps) -> Self {
        if journal.is_some_and(Journal::has_calls) || run.has_begun_transaction() {
            return Self::InThisRun;
        }

        // An operator's `resume` allows one more run, so its mark must not keep that run's error from being stored.
        let list_has_only_mark = matches!(run.earlier_steps, EarlierSteps::OnlyMark(_));
        match steps {
            Steps::None => Self::Never,
            Steps::ListOnly if list_has_only_mark => Self::Never,
            Steps::ListOnly | Steps::Called => Self::InEarlierRun,
        }
    }
}

impl Steps {
    fn of(journal: Option<&Journal>) -> Self {
        let Some(journal) = journal else { return Self::None };
        if journal.has_calls() || journal.is_half_done() {
            Self::Called
        } else if journal.is_in_record() {
            Self::ListOnly
        } else {
            Self::None
        }
    }
}

impl SideEffects {
    fn of(run: &RunContext, journal: Option<&Journal>) -> Self {
        if run.is_untouched(journal) {
            Self::RuledOut
        } else if run.engine.mode() == Mode::Resumable && journal.is_some_and(Journal::has_only_nested_error) {
            Self::OnlyNestedError
        } else {
            Self::Possible
        }
    }
}
