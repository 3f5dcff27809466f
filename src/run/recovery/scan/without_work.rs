//! Abandoned records without steps or commits: the scan reports a blocked key, and finally deletes the record.

use tokio::time::Instant;

use super::{
    examiner::{Examiner, Found},
    findings::{Examined, Finding},
    stuck::keep,
};
use crate::{
    observe::Event,
    run::{admin::settle::Settled, rules::admission::Block, state::coordinator::Coordinator},
    store::{
        lifetime::{Kept, LATE_RETRIES},
        scan::Marks,
    },
};

impl Examiner {
    pub(super) async fn examine_empty(&self, engine: &Coordinator, finding: &Finding, found: &Found) -> Examined {
        let Found { ref id, ref record, since, has_receipts, .. } = *found;
        // A later attempt would have changed the lifetime.
        let kept = (record.attempt == finding.summary.attempt).then(|| Kept::of(&finding.summary));
        let kept_for = match kept {
            // The record does not show its layer's retention. A custom store may also represent "forever" as a century.
            Some(Kept::UntilFinished) => self.engines.expiring_retention().map(|retention| retention.max(LATE_RETRIES)),
            kept => kept.and_then(Kept::without_work),
        };
        if kept_for.is_some_and(|time| since >= time) && matches!(engine.release(id, record).await, Ok(Settled::Done)) {
            return Examined::Settled;
        }
        match self.engines.blocked(record, since).filter(|_| !has_receipts) {
            None => return Examined::Settled,
            Some(Block::MayBeAlive) => return Examined::Open,
            Some(Block::Final) => {}
        }
        if !matches!(finding.state, Examined::Blocked { token, .. } if token == record.token) {
            let expires_in = kept_for.map_or(finding.expiry_without_work(), |time| time.saturating_sub(since));
            engine.warnings.emit(&Event::KeyBlocked(id, expires_in));
            // Writing the lifetime again marks the record, so that instances that start later find it too.
            if let (Marks::AtRenewal, Some(kept @ Kept::WithoutWork(_))) = (self.marks, kept)
                && !finding.is_marked()
            {
                let _ = keep(engine, id, record.token, kept).await;
            }
        }
        Examined::Blocked { token: record.token, read_at: Instant::now() }
    }
}
