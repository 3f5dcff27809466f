//! Rare, unbatched writes: erasing and forgetting completed records, and extending abandoned ones.

use std::time::Duration;

use redis::{Cmd, Value};

use super::{
    RedisConnection,
    adapter::{Writes, eval, store_error},
    record::{self, COMPLETED, outcome},
    scripts::{SCRIPTS, Script},
};
use crate::{
    response::StoredResponse,
    store::{Fenced, Lease, RecordId, StoreError, Token, error::Retry},
};

impl<C: RedisConnection> Writes<C> {
    pub(super) async fn erase(
        &self,
        id: &RecordId,
        token: Token,
        replacement: &StoredResponse,
    ) -> Result<Fenced, StoreError> {
        let mut command = self.on_completed(&SCRIPTS.erase, id, token);
        command.arg(outcome(replacement));
        self.change(id, command).await
    }

    pub(super) async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.change(id, self.on_completed(&SCRIPTS.forget, id, token)).await
    }

    pub(super) async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let mut command = self.on_completed(&SCRIPTS.amend, id, token);
        command.arg(format!("{COMPLETED}{}", new_token.as_uuid().hyphenated()));
        command.arg(outcome(response)).arg(record::millis(retention));
        self.change(id, command).await
    }

    pub(super) async fn keep(&self, id: &RecordId, token: Token, unsettled: Duration) -> Result<Fenced, StoreError> {
        let mut command = eval(&SCRIPTS.keep, &record::name(&self.prefix, id), 0);
        command.arg(record::started_by(token)).arg(record::unsettled(Lease { term: Duration::ZERO, unsettled }));
        self.change(id, command).await
    }

    fn on_completed(&self, script: &Script, id: &RecordId, token: Token) -> Cmd {
        let mut command = eval(script, &record::name(&self.prefix, id), 0);
        command.arg(format!("{COMPLETED}{}", token.as_uuid().hyphenated()));
        command
    }

    /// Sends a script on the write connection and waits for the replicas. Resends it once if the connection broke.
    async fn change(&self, id: &RecordId, command: Cmd) -> Result<Fenced, StoreError> {
        let writes = self.clone();
        let mut connection = self.connection.clone();
        let id = id.clone();
        let change = async move {
            let sent = writes.pipeline(&mut connection, &id, vec![command.clone()], false).await;
            let (mut replies, replicas) = match sent {
                Err(error) if error.retry() == Retry::Resend => {
                    writes.pipeline(&mut connection, &id, vec![command], true).await?
                }
                sent => sent?,
            };
            writes.quit_if_demoted(&mut connection, &replies).await;
            match replies.pop().transpose().map_err(store_error)? {
                Some(Value::Int(0)) => Ok(Fenced::Lost),
                Some(Value::Int(1)) => writes.expect_replicas(replicas).map(|()| Fenced::Applied),
                _ => Err(StoreError::unavailable("Redis replied with something other than 0 or 1")),
            }
        };
        self.home.run(change).await
    }
}
