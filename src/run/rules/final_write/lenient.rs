//! The final write of a run that is not resumable. Any of its code may have had a side effect, so the response decides.

use super::{ClientGets, Effects, Ending, Known, Meaning, Report};

pub(super) fn judge(report: Report, known: Known) -> (Ending, ClientGets) {
    let Known { attempt, effects, debt, has_writes, is_half_done, is_behind, .. } = known;
    let tolerated = match report.meaning {
        // A handler that overlooks a failure and reports a success has done its work. Discarding that would run it twice.
        Meaning::Success => Effects::Failed,
        Meaning::Verdict => Effects::StepInDoubt,
        Meaning::Refusal | Meaning::Failure | Meaning::Missing => Effects::Finished,
    };
    let is_final = effects <= tolerated && !report.is_barred_by(debt, has_writes);
    // A recovery or another retry may yet do what this response refuses.
    let is_open = (is_half_done || is_behind) && report.meaning != Meaning::Success;
    let unstored = report.meaning.unstored();
    match report.ending {
        Ending::Complete(response) if is_final => (Ending::Complete(response), ClientGets::Own),
        Ending::Complete(_) => (Ending::Abandon, unstored),
        Ending::Release if effects == Effects::None && attempt == 1 => {
            (Ending::Release, if is_open && is_behind { unstored } else { ClientGets::Own })
        }
        Ending::Release if effects >= Effects::CommitInDoubt => (Ending::Abandon, unstored),
        Ending::Release | Ending::Abandon if is_open => (Ending::Abandon, unstored),
        // This run may have done nothing, but the next one has to learn of the earlier ones.
        Ending::Release | Ending::Abandon => (Ending::Abandon, ClientGets::Own),
    }
}
