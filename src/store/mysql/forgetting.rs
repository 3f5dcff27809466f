//! Erases and forgets completed records. These writes are rare, so they are not batched.

use super::{
    protocol::{Value, fill},
    session::Table,
};
use crate::{
    response::StoredResponse,
    store::{
        Fenced, RecordId, StoreError, Token,
        sql::{rows::identity, server::when_unlocked},
    },
};

impl Table {
    pub(super) async fn erase(
        &self,
        id: &RecordId,
        token: Token,
        replacement: &StoredResponse,
    ) -> Result<Fenced, StoreError> {
        let erase = || self.clone().change_completed(id.clone(), token, Some(replacement.clone()));
        when_unlocked(&self.connections.home, erase).await
    }

    pub(super) async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        when_unlocked(&self.connections.home, || self.clone().change_completed(id.clone(), token, None)).await
    }

    /// Without a replacement, the record is removed.
    async fn change_completed(
        self,
        id: RecordId,
        token: Token,
        replacement: Option<StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let mut session = self.acquire().await?;
        let (scope, key) = identity(&id);
        let owned = [scope.as_bytes(), key.as_bytes(), token.as_uuid().as_bytes()].map(Value::Bytes);
        let change = match &replacement {
            Some(new) => fill(&self.statements().erase, [Value::Bytes(new.as_encoded())].into_iter().chain(owned)),
            None => fill(&self.statements().forget, owned),
        };
        let statements = [self.lock(&session, &id), change];
        let replies = self.transact(&mut session, &statements).await?;
        Ok(if replies.get(1).is_some_and(|reply| reply.affected > 0) { Fenced::Applied } else { Fenced::Lost })
    }
}
