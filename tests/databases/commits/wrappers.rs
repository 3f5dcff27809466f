//! A wrapper of a store may change the statement that adds a receipt.
use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use support::sql::SqlStore;
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, ReceiptStatement, Record, RecordId, StoreError, Token},
};

use super::app::{Do::Insert, Shop, layer, respond, send};

#[derive(Debug)]
struct Editing(Arc<dyn SqlStore>, fn(&mut ReceiptStatement));

#[async_trait]
impl Store for Editing {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.0.claim(id, claim).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.0.renew(id, token, lease, steps).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.0.complete(id, token, response, retention).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.0.release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.0.lookup(id).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.0.purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.0.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        let mut statement = self.0.receipt_statement(id, token, name_hash, receipt)?;
        self.1(&mut statement);
        Ok(statement)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.0.receipts(id, token).await
    }
}

#[tokio::test]
async fn a_changed_statement_or_a_parameter_with_a_quote_is_sent_as_it_is() {
    let edits: [fn(&mut ReceiptStatement); 2] = [
        |statement| statement.sql.insert_str(0, "/* traced */ "),
        |statement| statement.parameter = statement.parameter.replace(']', r#","O'Brien"]"#),
    ];
    for edit in edits {
        let shop = Shop::postgres_at("read committed").await;
        let pool = Arc::clone(&shop.pool);
        let book = async move |attempt| respond(pool.commit(&attempt, "book", &[Insert("seat")]).await);
        assert_eq!(send(layer(Editing(Arc::clone(&shop.store), edit)), "k", book).await, 201);
        assert_eq!(shop.other.number("select count(*) from idempotency_keys_receipts").await, 1);
        assert_eq!(shop.take_rows().await, ["seat"]);
    }
}
