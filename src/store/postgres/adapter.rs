//! Implements the store traits for `PostgresStore`, and sends the statements of its listings.
//!
//! `Store` and `Inspect` forward to the `ServerStore` that this store shares with MySQL. For a listing, `sql::listing`
//! decides where a page begins and reads its rows, and calls [`Listing`] to fetch them.

use sqlx::postgres::PgRow;

use super::{
    PostgresStore,
    protocol::Value,
    session::Session,
    statements::{BEGIN_LIST, Statement, Statements},
};
use crate::store::{
    Filter, StoreError,
    scan::Marks,
    sql::{
        listing::{Listing, Window},
        rows::Position,
        server::{MAINTENANCE_TIMEOUT, impl_store_traits},
    },
};

impl_store_traits!(
    PostgresStore,
    purge_doc = "Removes records in batches, none of which takes longer than the purge time."
);

impl Listing for PostgresStore {
    type Row = PgRow;

    const MARKS: Marks = Marks::AtRenewal;

    async fn by_key(&self, filter: &Filter, after: Position, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let values = list_parameters(filter, after, limit);
        let session = self.body.table.acquire_for_listing(filter).await?;
        self.fetch_list(session, |statements| &statements.list, &values).await
    }

    async fn by_purge_at(&self, window: Window, limit: i64) -> Result<Vec<PgRow>, StoreError> {
        let values = list_by_purge_at_parameters(window, limit);
        let session = self.body.table.acquire().await?;
        self.fetch_list(session, |statements| &statements.list_by_purge_at, &values).await
    }
}

impl PostgresStore {
    /// Sends the statement of a listing, in a transaction with the planner settings of [`BEGIN_LIST`].
    async fn fetch_list(
        &self,
        session: Session,
        statement: fn(&Statements) -> &Statement,
        values: &[Value<'_>],
    ) -> Result<Vec<PgRow>, StoreError> {
        let table = &self.body.table;
        let time_limit = table.statement_time.max(MAINTENANCE_TIMEOUT);
        let result = table.fetch_in_transaction(session, BEGIN_LIST.to_owned(), time_limit, statement, values).await?;
        result.map_err(|error| table.failed(error))
    }
}

/// Returns the parameters of the statement `LIST`.
fn list_parameters(filter: &Filter, after: Position, limit: i64) -> [Value<'static>; 5] {
    // No text sorts last in every encoding, so a listing of all scopes has a flag instead of a last scope.
    let lists_all_scopes = filter.wanted_scope().is_none();
    let last_scope = if lists_all_scopes { String::new() } else { after.last };
    [
        Value::Texts(vec![after.scope.into()]),               // $1
        Value::Texts(vec![after.key.into()]),                 // $2
        Value::Texts(vec![last_scope.into()]),                // $3
        Value::Integers(vec![Some(limit)]),                   // $4
        Value::Integers(vec![Some(lists_all_scopes.into())]), // $5
    ]
}

/// Returns the parameters of the statement `LIST_BY_PURGE_AT`.
fn list_by_purge_at_parameters(window: Window, limit: i64) -> [Value<'static>; 4] {
    [
        Value::Integers(vec![Some(window.start)]),   // $1
        Value::Integers(vec![window.end]),           // $2
        Value::Integers(vec![Some(window.reached)]), // $3
        Value::Integers(vec![Some(limit)]),          // $4
    ]
}
