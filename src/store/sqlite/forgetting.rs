//! Rare, unbatched writes: erasing and forgetting completed records, and extending abandoned ones.

use std::{sync::Arc, time::Duration};

use sqlx::{Arguments, Error, sqlite::SqliteArguments};

use super::{file::Table, statements::fill};
use crate::{
    response::StoredResponse,
    store::{
        Fenced, RecordId, StoreError, Token,
        lifetime::purge_after,
        sql::rows::{identity, micros},
    },
};

/// Finds a record that is completed and has this token.
const OWNED: &str =
    "scope = $1 and idempotency_key = $2 and token = $3 and status = 'COMPLETED' and expires_at > {now}";

/// Precedes `ERASE` if there is a receipts table.
const ERASE_RECEIPTS: &str = "
delete from main.{receipts}
where scope = $1 and idempotency_key = $2 and exists (select 1 from main.{table} where {owned});";

const ERASE: &str = "
update main.{table} set response_body = $4, updated_at = {now} where {owned} returning id;
commit;";

/// A trigger removes the receipts.
const FORGET: &str = "
delete from main.{table} where {owned} returning id;
commit;";

const AMEND: &str = "
update main.{table} set token = x'{token}', response_status = {status}, response_body = $4, updated_at = {now},
    expires_at = {in {retention}}, purge_at = {in {retention}}
where {owned} returning id;
commit;";

/// Changes how long an abandoned record is kept. The end of its lease stays as it is.
const KEEP: &str = "
update main.{table} set expires_at = lease_until + {unsettled}, purge_at = {now} + {purge}
where scope = $1 and idempotency_key = $2 and token = $3 and status = 'STARTED' and lease_until <= {now}
    and expires_at > {now}
returning id;
commit;";

impl Table {
    pub(super) async fn keep(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        unsettled: Duration,
    ) -> Result<Fenced, StoreError> {
        let [unsettled, purge] = [unsettled, purge_after(unsettled)].map(|time| time.as_millis().to_string());
        self.change(&KEEP.replace("{unsettled}", &unsettled).replace("{purge}", &purge), id, token, None).await
    }

    pub(super) async fn erase(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        replacement: &StoredResponse,
    ) -> Result<Fenced, StoreError> {
        let receipts = if self.keeps_receipts().await? { ERASE_RECEIPTS } else { "" };
        self.change(&format!("{receipts}{ERASE}"), id, token, Some(replacement.clone())).await
    }

    pub(super) async fn forget(self: &Arc<Self>, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.change(FORGET, id, token, None).await
    }

    pub(super) async fn amend(
        self: &Arc<Self>,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let millis = micros(retention).map_or("null".to_owned(), |micros| ((micros + 999) / 1000).to_string());
        let statement = AMEND
            .replace("{token}", &new_token.as_uuid().simple().to_string())
            .replace("{status}", response.status().as_str())
            .replace("{retention}", &millis);
        self.change(&statement, id, token, Some(response.clone())).await
    }

    async fn change(
        self: &Arc<Self>,
        statements: &str,
        id: &RecordId,
        token: Token,
        replacement: Option<StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let statements = statements.replace("{owned}", OWNED).replace("{receipts}", &self.receipts_name());
        let statements = fill(&statements, &self.name());
        let table = Arc::clone(self);
        let id = id.clone();
        // Spawned, because a caller that is not polled for a while would otherwise hold the write connection.
        let task = self.home.spawn(async move {
            table.check_once().await?;
            let (scope, key) = identity(&id);
            let mut arguments = SqliteArguments::default();
            let rows = async {
                for text in [&*scope, key] {
                    arguments.add(text).map_err(Error::Encode)?;
                }
                arguments.add(&token.as_uuid().as_bytes()[..]).map_err(Error::Encode)?;
                if let Some(replacement) = &replacement {
                    arguments.add(&replacement.as_encoded()[..]).map_err(Error::Encode)?;
                }
                table.transact(&mut table.writer_between_batches().await?, &statements, arguments).await
            };
            let rows = rows.await.map_err(|error| table.failed(error))?;
            Ok(if rows.is_empty() { Fenced::Lost } else { Fenced::Applied })
        });
        task.await.map_err(StoreError::unavailable)?
    }
}
