//! A store wrapper that encrypts what a request leaves in the database.
//!
//! Responses often contain personal data or credentials. [`EncryptedStore`] encrypts each value on its way to the inner
//! store, and decrypts it on its way back. [`RecordCipher`] does the cryptography. It binds each ciphertext to its
//! record's ID and to a [`Token`], so a value that is copied elsewhere cannot be decrypted there.
//!
//! There are three kinds of value, which all have the type [`StoredResponse`]:
//!
//! | value | what it is | bound to |
//! | --- | --- | --- |
//! | response | what a retry gets again | the unique token of the request that has stored it |
//! | step list | the calls to other services that the request has made so far, with their results | [`steps_token`] |
//! | receipt | the proof that one of the request's transactions has committed, with its result | [`receipts_token`] |
//!
//! An encrypted value is called *sealed*, and an unencrypted one *plain*. The stored format shows which of the two a
//! value is. So a process without the wrapper reports a sealed record as damaged, and neither replays the ciphertext
//! nor runs the request again.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use http::Extensions;
use uuid::Uuid;

use crate::{
    fingerprint::{Fingerprint, FingerprintKeys},
    response::StoredResponse,
    store::{
        Claim, Claimed, Committed, Cursor, Fenced, Filter, Inspect, Lease, Page, ReceiptStatement, Record, RecordId,
        State, Store, StoreError, StoreTransaction, Token, TransactionalStore,
    },
};

mod cipher;

pub use cipher::EncryptionKeys;
use cipher::RecordCipher;

/// A store wrapper that encrypts responses and the results of steps before the inner store saves them.
///
/// Use it if your responses contain tokens or personal data, or if your requests contain passwords. A request's body is
/// never stored, but its fingerprint is. With this wrapper, the fingerprint is an HMAC, so a reader of the store cannot
/// test a guessed password against it.
///
/// Each response is encrypted with XChaCha20-Poly1305 and a random nonce, which adds 65 bytes. The ciphertext is bound
/// to its scope, idempotency key and claim, so even an attacker with write access to the database cannot modify a
/// response or move it to another record. The guide explains [which stores to wrap, and how to rotate the
/// keys](crate::guide::stores#encrypt-stored-responses).
///
/// # What it does not hide
///
/// The scope, the idempotency key, the status, the attempt number, the timestamps, the response's length and the number
/// of steps are not encrypted.
///
/// An attacker with write access can still delete records, forge claims, and replace a record's fingerprint with that
/// of their own request. On a route without authentication, they then get the decrypted response as a replay.
///
/// # Enable encryption in a running service
///
/// An instance without the wrapper cannot read encrypted responses, so this takes three deployments:
///
/// 1. Add the wrapper to all instances, with [`write_plain`](Self::write_plain).
/// 2. Replace `write_plain` with [`accept_plain`](Self::accept_plain). This changes the step keys of new records, so a
///    retry that finds no record can charge again. First read
///    [how to prevent that](crate::guide::reconciling#before-you-copy-production-or-rotate-its-key).
/// 3. Remove `accept_plain` once every unencrypted record has expired. Finish the older partially completed work, and
///    then wait for your longest retention, and at least seven days.
///
/// # Example
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{EncryptedStore, IdempotencyLayer, MemoryStore};
///
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let keys = std::env::var("IDEMPOTENCY_ENCRYPTION_KEYS")?.parse()?;
/// let store = EncryptedStore::new(MemoryStore::new(), keys);
/// let layer = IdempotencyLayer::new(store);
/// # Ok(()) }
/// # }
/// ```
///
/// # Errors
///
/// A call fails if the inner store fails. A record [counts as damaged](StoreError::is_damaged) if its response was
/// modified, is not encrypted, or was encrypted with an unknown key. Its retries then get 500 `record-damaged`, and the
/// request does not run again.
///
/// # Cancel safety
///
/// Calls are as safe to cancel as those of the inner store.
#[doc(alias = "encryption_at_rest")]
#[derive(Debug, Clone)]
pub struct EncryptedStore<S> {
    store: S,
    keys: Arc<EncryptionKeys>,
    /// Whether unencrypted values may be read.
    accept_plain: bool,
    /// Whether new values are written unencrypted. This implies `accept_plain`.
    write_plain: bool,
}

impl<S> EncryptedStore<S> {
    /// Wraps `store`, and encrypts the responses that it saves with `keys`.
    #[must_use]
    pub fn new(store: S, keys: EncryptionKeys) -> Self {
        Self { store, keys: Arc::new(keys), accept_plain: false, write_plain: false }
    }

    /// Also replays responses that are not encrypted.
    ///
    /// Use this option while the store still has records from before you enabled encryption. Default: unencrypted
    /// responses count as damaged, because an attacker with write access to the database could have added them.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{EncryptedStore, EncryptionKeys, MemoryStore};
    ///
    /// // For the first day, while unencrypted responses remain:
    /// # let secret = [1; 32];
    /// let store = EncryptedStore::new(MemoryStore::new(), EncryptionKeys::new(1, secret))
    ///     .accept_plain();
    /// # let _ = store;
    /// # }
    /// ```
    #[must_use]
    pub fn accept_plain(mut self) -> Self {
        self.accept_plain = true;
        self
    }

    /// Writes responses unencrypted, and reads both encrypted and unencrypted ones. Default: responses are encrypted.
    ///
    /// This is the first stage of enabling encryption, because instances without the wrapper can still read everything.
    ///
    /// To disable encryption, first deploy [`accept_plain`](Self::accept_plain), and then `write_plain`. Remove the
    /// wrapper once every encrypted record has expired.
    #[must_use]
    pub fn write_plain(mut self) -> Self {
        self.write_plain = true;
        self.accept_plain()
    }

    fn cipher(&self, id: &RecordId, token: Token) -> RecordCipher {
        RecordCipher { keys: Arc::clone(&self.keys), id: id.clone(), token }
    }

    /// Encrypts a value and binds it to its record and to `token`, unless the store writes plain values.
    fn encrypt(&self, id: &RecordId, token: Token, value: &StoredResponse) -> Result<StoredResponse, StoreError> {
        if self.write_plain {
            return Ok(value.clone());
        }
        self.cipher(id, token).encrypt(value)
    }

    /// Encrypts a step list. Its version number stays readable, because the inner store compares versions to ignore a
    /// delayed write of an older list.
    fn encrypt_steps(&self, id: &RecordId, steps: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let sealed = self.encrypt(id, steps_token(), steps)?;
        match steps.version() {
            Some(version) => Ok(sealed.with_version(version)),
            None => Ok(sealed),
        }
    }

    /// Decrypts a value that is bound to this record and to `token`. A plain value is an error, unless the store
    /// accepts plain values.
    fn decrypt(&self, id: &RecordId, token: Token, stored: &StoredResponse) -> Result<StoredResponse, StoreError> {
        if self.accept_plain && !stored.is_sealed() {
            return Ok(stored.clone());
        }
        self.cipher(id, token).decrypt(stored)
    }

    /// Decrypts the response and the step list of a record.
    fn decrypt_record(
        &self,
        id: &RecordId,
        mut record: Record,
        on_unreadable_steps: OnUnreadableSteps,
    ) -> Result<Record, StoreError> {
        if let State::Completed(response) = &mut record.state {
            *response = self.decrypt(id, record.token, response)?;
        }

        let Some(steps) = &mut record.steps else { return Ok(record) };
        match (self.decrypt(id, steps_token(), steps), on_unreadable_steps) {
            (Ok(decrypted), _) => *steps = decrypted,
            (Err(error), OnUnreadableSteps::Fail) => return Err(error),
            (Err(_), OnUnreadableSteps::ReturnSealed) => {
                // Someone with write access could have forged an unencrypted list, to make a retry skip a charge. So
                // such a list is replaced by one that no retry can read either.
                if !steps.is_sealed() {
                    *steps = sealed_placeholder(steps);
                }
            }
        }
        Ok(record)
    }

    /// Decrypts receipts. One that cannot be decrypted is replaced by a sealed placeholder, so the caller sees that it
    /// exists but cannot use it.
    fn decrypt_receipts(&self, id: &RecordId, receipts: &[StoredResponse]) -> Vec<StoredResponse> {
        receipts
            .iter()
            .map(|receipt| self.decrypt(id, receipts_token(), receipt).unwrap_or_else(|_| sealed_placeholder(receipt)))
            .collect()
    }
}

/// What happens if a record's step list cannot be decrypted.
#[derive(Clone, Copy)]
enum OnUnreadableSteps {
    /// The store call fails.
    Fail,
    /// The record is returned with a sealed step list. No retry can use the steps, but an operator who has lost the
    /// encryption key can still give the record a response or delete it.
    ReturnSealed,
}

/// Returns the token to which step lists are bound. It is constant, because a retry has a new token, and must still
/// read the steps of earlier attempts. Changing it would make stored lists unreadable.
fn steps_token() -> Token {
    Token::from_uuid(Uuid::nil())
}

/// Returns the token to which receipts are bound, which is constant so that retries can read them. It differs from
/// [`steps_token`], so a receipt cannot pass for a step list. Changing it would make stored receipts unreadable.
fn receipts_token() -> Token {
    Token::from_uuid(Uuid::max())
}

/// Returns a sealed value without content, which stands in for a value that cannot be decrypted.
fn sealed_placeholder(unreadable: &StoredResponse) -> StoredResponse {
    StoredResponse::sealed(unreadable.status(), &[])
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Store> Store for EncryptedStore<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let record = match self.store.claim(id, claim).await? {
            Claimed::Acquired { attempt } => return Ok(Claimed::Acquired { attempt }),
            Claimed::Existing(record) => record,
        };

        // A retry needs the steps, so it has to fail if they are unreadable. An operator does not need them. The two
        // differ in `replaces`, the token of an interrupted request whose record the caller wants: a retry does not
        // know that token at its first claim, whereas an operator has looked it up.
        let on_unreadable_steps = match claim.replaces {
            None => OnUnreadableSteps::Fail,
            Some(_) => OnUnreadableSteps::ReturnSealed,
        };
        self.decrypt_record(id, record, on_unreadable_steps).map(Claimed::Existing)
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let sealed = steps.map(|steps| self.encrypt_steps(id, steps)).transpose()?;
        self.store.renew(id, token, lease, sealed.as_ref()).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let sealed = self.encrypt(id, token, response)?;
        self.store.complete(id, token, &sealed, retention).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.store.release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let Some(record) = self.store.lookup(id).await? else { return Ok(None) };
        self.decrypt_record(id, record, OnUnreadableSteps::ReturnSealed).map(Some)
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.store.purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.store.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        let sealed = self.encrypt(id, receipts_token(), receipt)?;
        self.store.receipt_statement(id, token, name_hash, &sealed)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let receipts = self.store.receipts(id, token).await?;
        Ok(receipts.map(|receipts| self.decrypt_receipts(id, &receipts)))
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let receipts = self.store.find_receipt(id, token, name_hash).await?;
        Ok(receipts.map(|receipts| self.decrypt_receipts(id, &receipts)))
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.store.replace_token(id, claim).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        let sealed = self.encrypt(id, token, replacement)?;
        self.store.erase(id, token, &sealed).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.store.forget(id, token).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let sealed = self.encrypt(id, new_token, response)?;
        self.store.amend(id, token, new_token, &sealed, retention).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        self.store.as_inspect()
    }

    fn is_in_memory(&self) -> bool {
        self.store.is_in_memory()
    }

    fn fingerprint_keys(&self) -> Option<&dyn FingerprintKeys> {
        Some(self)
    }
}

impl<S> FingerprintKeys for EncryptedStore<S> {
    fn current(&self) -> Option<u32> {
        (!self.write_plain).then_some(self.keys.current)
    }

    fn keyed(&self, number: u32, id: &RecordId, plain: Fingerprint) -> Option<Fingerprint> {
        self.keys.fingerprint(number, id, plain)
    }
}

#[async_trait]
impl<S: Inspect> Inspect for EncryptedStore<S> {
    /// Lists the records of the inner store without decrypting responses. Their lengths are those of the encrypted
    /// data.
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.store.list(filter, after, limit).await
    }
}

impl<S: TransactionalStore> TransactionalStore for EncryptedStore<S> {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let transaction = self.store.prepare(id, token, extensions);
        if self.write_plain {
            return transaction;
        }
        Box::new(EncryptedTransaction { transaction, cipher: self.cipher(id, token) })
    }
}

/// Wraps a transaction of the inner store, and encrypts the response that the transaction commits.
#[derive(Debug)]
struct EncryptedTransaction {
    transaction: Box<dyn StoreTransaction>,
    cipher: RecordCipher,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StoreTransaction for EncryptedTransaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        match self.cipher.encrypt(response) {
            Ok(sealed) => self.transaction.commit(&sealed, retention).await,
            // The layer commits again with a shorter response, so the transaction has to stay open.
            Err(error) if error.is_rejected() => Err(error),
            // After any other error, `StoreTransaction::commit` promises a rollback.
            Err(error) => {
                self.transaction.rollback().await;
                Err(error)
            }
        }
    }

    async fn rollback(&mut self) {
        self.transaction.rollback().await;
    }

    fn is_untouched(&self) -> bool {
        self.transaction.is_untouched()
    }
}
