//! Lets a [`Holder`] add and read [receipts](../../../ARCHITECTURE.md#glossary), as a run with `commit_once` does.
//!
//! A store does not write a receipt itself. It only provides a SQL statement, which the application executes in its
//! own transaction. So the methods that add a receipt need the [`Application`] that the store's author has supplied.

use super::{
    holder::Holder,
    response,
    timing::{LONG_LEASE, retry_while_unavailable},
    unique_text,
};
use crate::{
    random::random_uuid,
    response::StoredResponse,
    store::{Fenced, Lease, ReceiptStatement, StoreError},
    testing::{Application, ApplicationTransaction},
};

/// A receipt, and the name under which a case adds it to a record.
pub(crate) struct NamedReceipt {
    /// The hash of the commit's name, as 32 hexadecimal digits.
    pub(crate) name_hash: String,
    pub(crate) content: StoredResponse,
}

impl NamedReceipt {
    /// Returns a receipt whose name and content differ from those of all others.
    pub(crate) fn random() -> Self {
        Self::with_name(&random_uuid().simple().to_string())
    }

    /// Returns a receipt with this name, whose content differs from that of all others.
    pub(crate) fn with_name(name_hash: &str) -> Self {
        Self { name_hash: name_hash.to_owned(), content: response(unique_text()) }
    }
}

/// Checks that the application's store keeps receipts, as a run does, and then claims a new record.
pub(crate) async fn start_run(application: &dyn Application, lease: Lease) -> Holder<'_> {
    let keeps_receipts = application.store().keeps_receipts().await.expect("keeps_receipts");
    assert!(keeps_receipts, "`keeps_receipts` returns false; configure the store for receipts");

    Holder::claim_new(application.store(), lease).await
}

impl Holder<'_> {
    /// Commits a random receipt in a transaction of its own, and returns the receipt.
    pub(crate) async fn add_receipt(&self, application: &dyn Application) -> NamedReceipt {
        let receipt = NamedReceipt::random();
        let committed = self.try_add_receipt(application, &receipt).await;
        committed.expect("a receipt with the token and a new name should commit");
        receipt
    }

    /// Tries to commit a receipt in a transaction of its own. An error means that nothing was committed.
    pub(crate) async fn try_add_receipt(
        &self,
        application: &dyn Application,
        receipt: &NamedReceipt,
    ) -> Result<(), StoreError> {
        let mut transaction = application.begin().await;
        transaction.execute(self.receipt_statement(receipt)).await?;
        transaction.commit().await
    }

    /// Inserts a receipt in an open transaction, without committing it. Panics if the statement fails.
    pub(crate) async fn insert_receipt(&self, transaction: &mut dyn ApplicationTransaction, receipt: &NamedReceipt) {
        let executed = transaction.execute(self.receipt_statement(receipt)).await;
        executed.expect("the statement has the token and a new name");
    }

    /// Returns the statement that inserts a receipt under this holder's token.
    pub(crate) fn receipt_statement(&self, receipt: &NamedReceipt) -> ReceiptStatement {
        self.store
            .receipt_statement(&self.id, self.token(), &receipt.name_hash, &receipt.content)
            .expect("receipt_statement")
    }

    /// Reads all receipts of the record. Returns `None` unless this holder owns an unfinished record.
    pub(crate) async fn receipts(&self) -> Option<Vec<StoredResponse>> {
        self.store.receipts(&self.id, self.token()).await.expect("receipts")
    }

    /// Looks for a receipt by its name. Returns `None` unless this holder owns an unfinished record.
    pub(crate) async fn find_receipt(&self, receipt: &NamedReceipt) -> Option<Vec<StoredResponse>> {
        self.store.find_receipt(&self.id, self.token(), &receipt.name_hash).await.expect("find_receipt")
    }

    /// Checks that the record has exactly the expected receipts, and that each can be found by its name.
    pub(crate) async fn assert_receipts(&self, expected: &[&NamedReceipt]) {
        let all = self.receipts().await.expect("`receipts` returns nothing for the token of a live record");
        assert_eq!(all.len(), expected.len(), "the record has a wrong number of receipts");

        for receipt in expected {
            assert!(all.contains(&receipt.content), "`receipts` lacks a receipt, or has changed it");
            let found = self.find_receipt(receipt).await.unwrap_or_default();
            assert!(found.contains(&receipt.content), "`find_receipt` lacks the receipt with its name");
        }

        // `find_receipt` may also return the record's other receipts, so the result for an unused name need not be
        // empty.
        let unused = NamedReceipt::random();
        let found = self.find_receipt(&unused).await.expect("a missing receipt must not look like a lost record");
        assert!(found.iter().all(|receipt| all.contains(receipt)), "`find_receipt` returns a foreign receipt");
    }

    /// Prepares the same run under a new token, which takes effect with [`Holder::replace_token`].
    pub(crate) fn with_new_token(&self) -> Self {
        let mut holder = self.successor(LONG_LEASE);
        holder.claim.fingerprint = self.claim.fingerprint;
        holder
    }

    /// Gives the record this holder's token, in place of the old token that [`Holder::with_new_token`] has named.
    ///
    /// The call is repeated while the store is unavailable.
    pub(crate) async fn replace_token(&self) -> Fenced {
        retry_while_unavailable(|| self.store.replace_token(&self.id, &self.claim)).await
    }
}
