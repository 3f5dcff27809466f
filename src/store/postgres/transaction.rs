//! Begins and ends the transactions of handlers.

use std::{
    slice,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use async_trait::async_trait;
use http::Extensions;
use sqlx::{Error, PgConnection, Postgres, Row, Transaction};

use super::{
    PostgresStore,
    adapter::parameters,
    function,
    protocol::{Value, execute},
    session::{Resolved, Table, is_forbidden},
    statements::{KEEP_ROLE, MARK_RUN, ROLL_BACK, TAKES_ROLES},
};
use crate::store::{
    Committed, RecordId, StoreError, StoreTransaction, Token, TransactionalStore,
    batch::Call,
    sql::{
        code,
        logging::{can_mute, muted},
        rows::Columns,
        server::begin,
        transaction::{Completion, Transact, prepare},
    },
};

/// A longer response is sent as a parameter, because it takes twice its size as text.
const MAX_TEXT_BYTES: usize = 32 << 10;

const NO_SUCH_FUNCTION: &str = "42883";

impl Table {
    async fn complete_and_commit(
        &self,
        connection: &mut PgConnection,
        resolved: &Resolved,
        values: &[Value<'_>],
    ) -> Result<Completion, StoreError> {
        let Err(error) = muted(function::commit(connection, &resolved.name, values)).await else {
            return Ok(Completion::Committed);
        };
        match code(&error).as_deref() {
            Some(function::LOST) => return Ok(Completion::Uncommitted(Committed::Lost)),
            Some(function::ENDED) => return Ok(Completion::Uncommitted(Committed::Ended)),
            Some(function::UNEXPECTED_ROLE) => {
                self.remember_that_roles_are_taken();
                return Err(new_role());
            }
            Some(NO_SUCH_FUNCTION) => resolved.has_function.store(false, Relaxed),
            // The right was revoked, or the handler has taken a role without it.
            _ if is_forbidden(&error) => {
                resolved.has_function.store(false, Relaxed);
                self.remember_that_roles_are_taken();
            }
            _ => {}
        }
        Err(self.failed(error))
    }

    /// Completes without the function. `has_switched` says whether the session was given the store's role.
    async fn complete(
        &self,
        connection: &mut PgConnection,
        values: &[Value<'_>],
        has_switched: bool,
    ) -> Result<Committed, StoreError> {
        let statements = self.statements();
        let protocol = self.protocol.hiding_values(self.transaction_pool.is_application_logged());
        let completed = execute(connection, protocol, &statements.complete_in_transaction, values).await;
        if completed.as_ref().is_err_and(is_forbidden) {
            self.remember_that_roles_are_taken();
        }
        let mut rows = completed.map_err(|error| self.failed(error))?;
        let is_applied = !rows.is_empty();
        if !is_applied {
            let open = execute(connection, self.protocol, &statements.is_open, &[]).await;
            rows = open.map_err(|error| self.failed(error))?;
        }
        let Some(row) = rows.first() else { return Ok(Committed::Ended) };
        if !has_switched && row.number(1)? == Some(1) {
            // Rolled back, because the session would keep the role, and the role may not see the record.
            self.remember_that_roles_are_taken();
            return Err(new_role());
        }
        Ok(if is_applied { Committed::Applied } else { Committed::Lost })
    }

    fn takes_roles(&self) -> Option<bool> {
        *self.takes_roles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The right to take a role may have been granted since the first transaction.
    fn remember_that_roles_are_taken(&self) {
        *self.takes_roles.lock().unwrap_or_else(PoisonError::into_inner) = Some(true);
    }
}

impl TransactionalStore for PostgresStore {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        prepare(Arc::new(self.table.clone()), id, token, extensions)
    }
}

#[async_trait]
impl Transact<Postgres> for Table {
    async fn begin(&self, _: &Arc<AtomicBool>) -> Result<Transaction<'static, Postgres>, Error> {
        let takes_roles = match self.takes_roles() {
            Some(known) => known,
            None => {
                let row = sqlx::raw_sql(TAKES_ROLES).fetch_one(&self.transaction_pool.application).await?;
                *self.takes_roles.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(row.try_get(0)?)
            }
        };
        let keep_role = if takes_roles { format!("{KEEP_ROLE}; ") } else { String::new() };
        begin(&self.transaction_pool.application, format!("{keep_role}{}; {MARK_RUN}", self.begin)).await
    }

    async fn write(&self, connection: &mut PgConnection, completion: &Call) -> Result<Completion, StoreError> {
        let resolved = self.resolve().await?;
        let mut values = parameters(slice::from_ref(completion));
        let mut role = None;
        if self.takes_roles() != Some(false) {
            let entered = execute(connection, self.protocol, &resolved.statements.switch_role, &[]).await;
            let entered = entered.map_err(|error| self.failed(error))?;
            let Some(row) = entered.first() else {
                return Err(StoreError::unavailable("the database returned no row"));
            };
            if row.number(1)? == Some(1) {
                return Err(new_role());
            }
            role = Some(row.text(0)?);
        }
        let has_switched = role.is_some();
        values.push(Value::Texts(vec![role.unwrap_or_default().into()]));
        if resolved.has_function.load(Relaxed)
            && completion.bytes() <= MAX_TEXT_BYTES
            && (!self.transaction_pool.is_application_logged() || can_mute())
        {
            return self.complete_and_commit(connection, resolved, &values).await;
        }
        self.complete(connection, &values, has_switched).await.map(Completion::Uncommitted)
    }

    /// If the session has become read-only, this ends it, because the pool would otherwise hand it to the next handler.
    /// The session is dropped with an open transaction, which the pool ends.
    async fn undo(&self, mut transaction: Transaction<'static, Postgres>) -> Result<(), Error> {
        sqlx::raw_sql(ROLL_BACK).execute(&mut *transaction).await.map(drop)
    }

    fn failed(&self, error: Error) -> StoreError {
        Self::failed(self, error)
    }
}

fn new_role() -> StoreError {
    StoreError::unavailable("the handler has taken a role that was granted only recently")
}
