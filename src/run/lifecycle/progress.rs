//! Summarizes what a handler has done so far, so that the layer can tell whether its error response is safe to store.
//!
//! A stored response is final. A 500 before anything has happened is harmless. But a 500 between a charge and its
//! booking must not be stored, or no retry would ever book the charge. The status does not show the difference, so the
//! layer asks for the [`Progress`].
//!
//! The summary covers this *run* of the handler and all earlier runs under the same idempotency key. It comes from the
//! run's database transaction, if it has one, and from its *journal*. The journal lists the handler's recorded calls:
//! *steps* to other services, *commits* to its own database, and *decisions*, which only read. The store keeps the
//! journal as the *step list* of the key's record.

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
    /// A side effect cannot be ruled out. This is always the answer unless the handler is *resumable*, which means that
    /// it promises to have side effects only in steps and commits.
    #[default]
    Possible,
    /// The only possible side effect is in one nested `Once` call, which has returned an error. That error may be a
    /// final answer, such as a declined card.
    OnlyNestedError,
    /// The handler is resumable, and none of its steps and commits can have had a side effect.
    RuledOut,
}

impl Run {
    /// Returns what the runs of this key have done. If there were earlier runs, this may have to read the record.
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

        // A step list is also written just to permit a rerun, for example by an operator's `resume`. That is no
        // progress. If it counted as such, the error of the permitted run could not be stored.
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
