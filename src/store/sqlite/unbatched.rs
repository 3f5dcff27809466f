//! The SQLite store's rare writes. Frequent writes share a transaction, a *batch*, but each of these has its own.
//!
//! A *record* is the row for one idempotency key in one scope (a tenant or user). Its `token` identifies the request
//! that owns it until `lease_until`. The record is *completed* once it has a response, and *abandoned* if that *lease*
//! expires without one. *Receipts* are rows in a second table, which hold the results of the handler's transactions.
//!
//! | method | record | effect |
//! | --- | --- | --- |
//! | `replace_token` | not completed | gives it a new token, so that late writes with the old one fail |
//! | `keep_abandoned` | abandoned | changes when it expires |
//! | `erase` | completed | removes the response's content and the receipts; the key stays used |
//! | `forget` | completed | deletes it, so that the key counts as new |
//! | `amend` | completed | gives it another response |
//!
//! Each write takes effect only if the record still has the caller's token. Its SQL then returns a row, which becomes
//! `Fenced::Applied`. No row becomes `Fenced::Lost`.
//!
//! Each template stands above its method. [`fill`] replaces `{table}`, `{now}`, and `{in X}`, which is the time `X`
//! milliseconds from now. All templates but [`REPLACE_TOKEN`] go through [`Table::fenced_query`], which also replaces
//! [`{owned}`](OWNED) and `{receipts}`, and binds the scope, key and token as `$1` to `$3`.

use std::{sync::Arc, time::Duration};

use super::{
    batch::claim_values,
    statements::{Query, fill, millis, query, token_hex},
    table::Table,
};
use crate::{
    response::StoredResponse,
    store::{Claim, Fenced, RecordId, StoreError, Token, lifetime::purge_after, sql::rows::stored_id},
};

/// Gives a record a new token. The call may be repeated after its reply was lost. The `update` then finds nothing, so
/// the `select` reports success if the record already has the new token.
///
/// Unlike the other templates, this one has a single parameter, the JSON array from [`claim_values`]:
///
/// ```text
/// 0 scope   2 new token      4 time until lease_until   6 time until purge_at
/// 1 key     3 request hash   5 time until expires_at    7 old token
/// ```
pub(super) const REPLACE_TOKEN: &str = "
update main.{table} set token = unhex($1 ->> 2), request_hash = unhex($1 ->> 3), updated_at = {now},
    lease_until = {in $1 ->> 4}, expires_at = {in $1 ->> 5}, purge_at = min(purge_at, {in $1 ->> 6})
where scope = $1 ->> 0 and idempotency_key = $1 ->> 1 and token = unhex($1 ->> 7)
    and status = 'STARTED' and expires_at > {now}
returning id;
select id from main.{table}
where scope = $1 ->> 0 and idempotency_key = $1 ->> 1 and token = unhex($1 ->> 2) and expires_at > {now};
commit;";

impl Table {
    /// Replaces the token in `claim.replaces` by the claim's own token, and restarts the lease.
    pub(super) async fn replace_token(self: &Arc<Self>, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        let (scope, key) = stored_id(id);
        let claim = claim_values(&scope, key, claim).to_string();
        self.write_unbatched(query(&self.statements.replace_token).bind(claim)).await
    }
}

/// Changes how long an abandoned record is kept. The end of its lease stays as it is.
///
/// `{unsettled}` is the time for which it is kept after its lease. `{purge}` is the time until `purge_at`, the indexed
/// column by which the cleanup finds it. Both are in milliseconds.
const KEEP: &str = "
update main.{table} set expires_at = lease_until + {unsettled}, purge_at = {now} + {purge}
where scope = $1 and idempotency_key = $2 and token = $3 and status = 'STARTED' and lease_until <= {now}
    and expires_at > {now}
returning id;
commit;";

impl Table {
    /// Keeps an abandoned record until `keep_for` has passed after the end of its lease.
    pub(super) async fn keep_abandoned(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        keep_for: Duration,
    ) -> Result<Fenced, StoreError> {
        let template = KEEP
            .replace("{unsettled}", &keep_for.as_millis().to_string())
            .replace("{purge}", &purge_after(keep_for).as_millis().to_string());
        self.write_unbatched(self.fenced_query(&template, id, token)).await
    }
}

/// Deletes the receipts of a completed record. It precedes [`ERASE`] if there is a receipts table.
const ERASE_RECEIPTS: &str = "
delete from main.{receipts}
where scope = $1 and idempotency_key = $2 and exists (select 1 from main.{table} where {owned});";

/// Replaces the response of a completed record.
const ERASE: &str = "
update main.{table} set response_body = $4, updated_at = {now} where {owned} returning id;
commit;";

impl Table {
    /// Removes the content of a completed record, so that retries get `replacement`.
    pub(super) async fn erase(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        replacement: &StoredResponse,
    ) -> Result<Fenced, StoreError> {
        let erase_receipts = if self.keeps_receipts().await? { ERASE_RECEIPTS } else { "" };
        let query = self
            .fenced_query(&format!("{erase_receipts}{ERASE}"), id, token) // $1 to $3
            .bind(&replacement.as_encoded()[..]); // $4
        self.write_unbatched(query).await
    }
}

/// Deletes a completed record. A trigger removes its receipts.
const FORGET: &str = "
delete from main.{table} where {owned} returning id;
commit;";

impl Table {
    pub(super) async fn forget(self: &Arc<Self>, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.write_unbatched(self.fenced_query(FORGET, id, token)).await
    }
}

/// Gives a completed record a new token, a new response and a new expiry.
///
/// `{retention}` is the time until that expiry in milliseconds, or null for forever. It has to be replaced before
/// [`fill`] runs, which cannot handle a placeholder inside of `{in X}`.
const AMEND: &str = "
update main.{table} set token = x'{token}', response_status = {status}, response_body = $4, updated_at = {now},
    expires_at = {in {retention}}, purge_at = {in {retention}}
where {owned} returning id;
commit;";

impl Table {
    pub(super) async fn amend(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let retention = match millis(retention) {
            Some(millis) => millis.to_string(),
            None => "null".to_owned(),
        };
        let template = AMEND
            .replace("{token}", &token_hex(new_token))
            .replace("{status}", response.status().as_str())
            .replace("{retention}", &retention);
        let query = self
            .fenced_query(&template, id, token) // $1 to $3
            .bind(&response.as_encoded()[..]); // $4
        self.write_unbatched(query).await
    }
}

/// What `{owned}` stands for: the condition that finds a completed record with the caller's token.
const OWNED: &str =
    "scope = $1 and idempotency_key = $2 and token = $3 and status = 'COMPLETED' and expires_at > {now}";

impl Table {
    /// Fills a template, and binds its first three parameters, which identify a record and its owner.
    fn fenced_query(&self, template: &str, id: &RecordId, token: Token) -> Query {
        let template = template.replace("{owned}", OWNED).replace("{receipts}", &self.quoted_receipts_name());
        let (scope, key) = stored_id(id);

        query(&fill(&template, &self.quoted_name()))
            .bind(&*scope) // $1
            .bind(key) // $2
            .bind(&token.as_uuid().as_bytes()[..]) // $3
    }

    /// Runs statements that end in a commit. The write counts as applied if they return a row.
    async fn write_unbatched(self: &Arc<Self>, statements: Query) -> Result<Fenced, StoreError> {
        let table = Arc::clone(self);

        // The write is spawned, because a caller that is not polled for a while would otherwise hold the write
        // connection.
        let task = self.home.spawn(async move {
            table.check_once().await?;
            let mut writer =
                table.acquire_writer_between_batches().await.map_err(|error| table.to_store_error(error))?;
            let rows = table.transact(&mut writer, statements).await.map_err(|error| table.to_store_error(error))?;
            Ok(if rows.is_empty() { Fenced::Lost } else { Fenced::Applied })
        });
        task.await.map_err(StoreError::unavailable)?
    }
}
