//! The writes that wait for a transaction with a receipt. They are not batched, so they delay no other record.

use std::iter;

use super::{
    adapter::fill_takeover,
    protocol::{Value, fill},
    session::{ROW_REFERENCED, Table, number_of},
};
use crate::{
    fingerprint::hex,
    store::{
        Claim, Fenced, RecordId, StoreError, Token,
        error::Retry,
        sql::{
            connections::Purpose,
            rows::{Columns, identity, token},
            server::when_unlocked,
        },
    },
};

/// MySQL's form of `ROW_REFERENCED` for a user who may not know the other table.
const ROW_REFERENCED_SOMEWHERE: u16 = 1217;

impl Table {
    pub(super) async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        when_unlocked(&self.connections.home, || self.clone().try_to_replace_token(id.clone(), claim.clone())).await
    }

    /// Releases a record for a store that cannot tell whether there is a table of receipts.
    pub(super) async fn release_unless_receipt(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        when_unlocked(&self.connections.home, || self.clone().try_to_release(id.clone(), token)).await
    }

    async fn try_to_replace_token(self, id: RecordId, claim: Claim) -> Result<Fenced, StoreError> {
        let mut session = self.acquire_untested(Purpose::General).await?;
        let update = fill_takeover(&self.statements().replace_token, &id, &claim);
        let statements = [self.lock(&session, &id), update, self.select(&session, iter::once(&id))];
        let replies = self.transact(&mut session, &statements).await?;
        let is_applied = match replies.get(2).and_then(|reply| reply.rows.first()) {
            Some(row) => token(row, 3)? == claim.token && (replies[1].affected > 0 || row.number(2)? == Some(0)),
            None => false,
        };
        Ok(if is_applied { Fenced::Applied } else { Fenced::Lost })
    }

    /// Removing a record removes its receipts, but changing its key fails if it has any. That needs no right on them.
    async fn try_to_release(self, id: RecordId, token: Token) -> Result<Fenced, StoreError> {
        let mut session = self.acquire().await?;
        let ((scope, key), token) = (identity(&id), &token.as_uuid().as_bytes()[..]);
        // No client can send a key with a NUL.
        let renamed = format!("\0{}", hex(token));
        let [scope, key, renamed, token] =
            [scope.as_bytes(), key.as_bytes(), renamed.as_bytes(), token].map(Value::Bytes);
        let statements = [
            self.lock(&session, &id),
            fill(&self.statements().rename, [renamed, scope, key, token]),
            fill(&self.statements().remove, [scope, renamed, token]),
        ];
        match self.transact(&mut session, &statements).await {
            Ok(replies) if replies.get(2).is_some_and(|reply| reply.affected > 0) => Ok(Fenced::Applied),
            Ok(_) => Ok(Fenced::Lost),
            Err(error) if matches!(number_of(&error), Some(ROW_REFERENCED | ROW_REFERENCED_SOMEWHERE)) => {
                Err(StoreError::unavailable(format!(
                    "the key was not released, because it has a receipt in {}, which the store may not read",
                    self.receipts_name()
                )))
            }
            // A second release could not show whether the first was applied.
            Err(error) if error.retry() == Retry::Resend => Err(error.with(Retry::Never)),
            Err(error) => Err(error),
        }
    }
}
