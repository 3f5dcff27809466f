//! Claims records, and determines from the rows which claims have succeeded.

use std::{collections::HashMap, slice};

use super::{
    records::identity_of,
    session::{DUPLICATE_ENTRY, Session, Table, number_of},
    statements as sql,
};
use crate::store::{
    Claim, Claimed, StoreError,
    batch::{Call, Write, WriteResult, Written},
    sql::{
        retries::MAX_TRIES,
        rows::{self, Columns, identity, live_record, token},
    },
};

impl Table {
    /// Claims all absent records together, and reads the records that already exist. Then claims each remaining record
    /// alone: those that may be taken over, those that have expired, those that were inserted or deleted in the
    /// meantime, and those whose creator is unclear.
    pub(super) async fn claim(&self, session: &mut Session, calls: &[Call]) -> Result<Vec<WriteResult>, StoreError> {
        let replies = self.transact(session, self.message(session).claims(sql::INSERT_IGNORE, calls)).await?;
        let inserted = replies.first().map_or(0, |reply| reply.affected);
        if inserted == calls.len() as u64 {
            // Most claims are new, so reading the records in the same message would usually be wasted.
            return Ok(calls.iter().map(|_| Ok(Written::Claimed(Claimed::Acquired { attempt: 1 }))).collect());
        }
        let ids: Vec<_> = calls.iter().map(|call| identity(&call.id)).collect();
        let select = self
            .message(session)
            .about_all(sql::SELECT, ids.iter().map(|(scope, key)| (scope.as_bytes(), key.as_bytes())));
        // If this read fails, each record is claimed alone, because some may have been inserted.
        let replies = self.transact(session, select).await.unwrap_or_default();
        let rows = replies.iter().flat_map(|reply| &reply.rows);
        let rows: HashMap<_, _> = rows.filter_map(|row| Some((identity_of(row).ok()?, row))).collect();
        let existing = calls.iter().map(|call| {
            let (scope, key) = identity(&call.id);
            let row = *rows.get(&(scope.as_bytes().to_vec(), key.as_bytes().to_vec()))?;
            Some((row, token(row, 3).is_ok_and(|token| token == call.write.token())))
        });
        let existing: Vec<_> = existing.collect();
        let own = existing.iter().flatten().filter(|(_, is_own)| *is_own).count();
        // A repeated claim finds a record with its own token that it created earlier. Then the counts differ, and each
        // record is claimed alone.
        let is_clear = inserted == own as u64;
        let mut outcomes = Vec::with_capacity(calls.len());
        for (call, existing) in calls.iter().zip(existing) {
            let claimed = match existing {
                Some((_, true)) if is_clear => Ok(Some(Claimed::Acquired { attempt: 1 })),
                Some((row, false)) => live_record(row, 2).map(|record| record.map(Claimed::Existing)),
                _ => Ok(None),
            };
            let Write::Claim(claim) = &call.write else { unreachable!("a batch has calls of one kind") };
            outcomes.push(match claimed {
                Ok(Some(claimed)) if !claim.may_take_over(&claimed) => Ok(Written::Claimed(claimed)),
                Ok(_) => self.take_over(session, call, claim).await.map(Written::Claimed),
                Err(error) => Err(error),
            });
        }
        Ok(outcomes)
    }

    /// Claims one record outside of a batch, with statements that replace an expired or abandoned record.
    async fn take_over(&self, session: &mut Session, call: &Call, claim: &Claim) -> Result<Claimed, StoreError> {
        let mut insert = sql::INSERT_IGNORE;
        let mut duplicate = None;
        for _ in 0..MAX_TRIES {
            // An expired record is deleted, because reusing its row would keep its receipts.
            let message = self
                .message(session)
                .about(sql::DELETE, &call.id)
                .takeover(sql::TAKE_OVER, &call.id, claim)
                .claims(insert, slice::from_ref(call))
                .about(sql::SELECT, &call.id);
            let replies = match self.transact(session, message).await {
                // A concurrent claim has probably inserted the record, which the next try then reads.
                Err(error) if number_of(&error) == Some(DUPLICATE_ENTRY) => {
                    insert = sql::INSERT_IGNORE;
                    duplicate = Some(error);
                    continue;
                }
                outcome => outcome?,
            };
            let affected = |at: usize| replies.get(at).map_or(0, |reply| reply.affected);
            let Some(row) = replies.get(3).and_then(|reply| reply.rows.first()) else {
                // `ignore` may have hidden why the server rejects the row.
                insert = sql::INSERT;
                continue;
            };
            if affected(1) + affected(2) > 0 && token(row, 3)? == claim.token {
                return Ok(Claimed::Acquired { attempt: rows::attempt(row.number(5)?)? });
            }
            if let Some(record) = live_record(row, 2)? {
                return Ok(Claimed::Existing(record));
            }
        }
        Err(duplicate.unwrap_or_else(|| {
            StoreError::unavailable("other sessions kept inserting and deleting the record during the claim")
        }))
    }
}
