//! A wrapper of a store may change the statement that adds a receipt.

use std::sync::Arc;

use support::{
    hooks::{Hooked, Hooks},
    sql::SqlStore,
};
use tower_idempotency::{
    Store, StoredResponse,
    store::{ReceiptStatement, RecordId, StoreError, Token},
};

use super::app::{CommitShop, Do::Insert, layer, respond, send};

#[derive(Debug)]
struct Editing(Arc<dyn SqlStore>, fn(&mut ReceiptStatement));

impl Hooks for Editing {
    fn inner(&self) -> &dyn Store {
        &self.0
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
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_changed_statement_or_a_parameter_with_a_quote_is_sent_as_it_is() {
    let edits: [fn(&mut ReceiptStatement); 2] = [
        |statement| statement.sql.insert_str(0, "/* traced */ "),
        |statement| statement.parameter = statement.parameter.replace(']', r#","O'Brien"]"#),
    ];
    for edit in edits {
        let shop = CommitShop::postgres_at("read committed").await;
        let pool = Arc::clone(&shop.pool);
        let book = async move |attempt| respond(pool.commit(&attempt, "book", &[Insert("seat")]).await);
        assert_eq!(send(layer(Hooked(Editing(Arc::clone(&shop.store), edit))), "k", book).await, 201);
        assert_eq!(shop.other.number("select count(*) from idempotency_keys_receipts").await, 1);
        assert_eq!(shop.take_rows().await, ["seat"]);
    }
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn on_mysql_a_changed_statement_is_not_replaced_by_the_cheaper_form() {
    let shop = CommitShop::mysql_at("repeatable read").await;
    let pool = Arc::clone(&shop.pool);
    let book = async move |attempt| respond(pool.commit(&attempt, "book", &[Insert("seat")]).await);
    // The text keeps its length, so its parameter is still inlined.
    let match_no_record =
        |statement: &mut ReceiptStatement| statement.sql = statement.sql.replace("STARTED", "STOPPED");
    assert_eq!(send(layer(Hooked(Editing(Arc::clone(&shop.store), match_no_record))), "k", book).await, 422);
    assert_eq!(shop.take_rows().await, [""; 0]);
}
