//! Asks the user's callback what becomes of a key whose last run was interrupted.

use std::{panic::resume_unwind, sync::Arc};

use super::{Abandoned, Ending, Meaning, OnAbandoned, Performed, Report, Run, Verdict, Work};
use crate::{reject::Rejection, task::Catch};

impl Run {
    /// Asks the user's callback about the earlier runs, if there is one. Returns `None` if the work should run.
    pub(super) async fn ask(&mut self, work: &mut impl Work) -> Option<Performed> {
        let run = Arc::clone(&self.ownership);
        let OnAbandoned::Ask(ask) = &run.engine.policy.abandoned else { return None };
        let abandoned = Abandoned { id: run.id.clone(), attempt: run.attempt };
        let verdict = Catch { future: self.supervise(ask.verdict(abandoned)) }.await;
        Some(Performed::Reply(match verdict.map(|verdict| verdict.unwrap_or(Verdict::Refuse)) {
            // The callback may have taken longer than the lease could be renewed.
            Ok(Verdict::Rerun) => match run.engine.confirm(&run.id, run.token()).await {
                Ok(Some(_)) => return None,
                Ok(None) => {
                    // If no other run has the key, the next one has to learn of the earlier runs.
                    self.abandon().await;
                    run.superseding().await.unwrap_or(Rejection::InFlight.into())
                }
                Err(_) => {
                    let _ = self.end(Report::nothing_done()).await;
                    Rejection::StoreUnavailable.into()
                }
            },
            Ok(Verdict::Refuse) => {
                self.abandon().await;
                Rejection::OutcomeUnknown.into()
            }
            #[expect(deprecated, reason = "an older name of the same verdict")]
            Ok(Verdict::Respond(mut response) | Verdict::Answer(mut response)) => {
                let report = Report::new(Ending::Complete(work.encode(&mut response)), Meaning::Verdict);
                match self.end(report).await {
                    Ok(_) => return Some(Performed::Verdict(Box::new(response))),
                    Err(reply) => reply,
                }
            }
            Err(panic) => {
                self.abandon().await;
                resume_unwind(panic);
            }
        }))
    }
}
