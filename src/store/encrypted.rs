//! A wrapper around a store that encrypts responses.
//!
//! An encrypted response has its own kind in the stored format, and is never replayed as it is. If a layer finds one
//! but its store lacks the wrapper, `decide` reports that the record cannot be read, and the request does not run.
//! `EncryptedStore` binds each ciphertext to its scope, key, token and status.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use http::Extensions;
use uuid::Uuid;

use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Committed, Cursor, Fenced, Filter, Inspect, Lease, Page, ReceiptStatement, Record, RecordId,
        State, Store, StoreError, StoreTransaction, Token, TransactionalStore,
    },
};

mod cipher;

pub use cipher::EncryptionKeys;
use cipher::RecordCipher;

/// Encrypts responses before another store saves them, because responses often contain personal data.
///
/// Each response is encrypted with XChaCha20-Poly1305 and a random nonce of 192 bits. So there is no counter to keep,
/// and any number of instances can share a key. The ciphertext is bound to its scope, its key and its claim. Even with
/// write access to the database, an attacker cannot change a response, or move it to another key, another tenant or an
/// earlier time.
///
/// A response that cannot be decrypted is never replayed, and its request never runs again. Until the right encryption
/// key is available, the client gets 500 with the problem type `record-damaged`.
///
/// Each stored response grows by 65 bytes. Encryption runs in the request's task.
///
/// # What it does not hide
///
/// These values are not encrypted: scope, key, status, attempt, times, the length of the response, the number of steps,
/// and the fingerprint, which is a SHA-256 of the request. With the fingerprint, an attacker can confirm a guess of the
/// whole request. The body of a request is never stored, with or without this wrapper. With write access to the
/// database, an attacker can still delete records and forge claims.
///
/// # Keys and rotation
///
/// A key is 32 random bytes from a key management service or a secret of your deployment. Never derive it from a
/// password. The number of the key is stored in plain text with each response. To rotate keys, deploy three times:
///
/// 1. Add the new key to all instances for reading ([`EncryptionKeys::also_read`]).
/// 2. Write with the new key, and keep the old one for reading.
/// 3. Remove the old key when the retention has passed.
///
/// An abandoned record that waits to be settled can outlive the retention. If you remove the key that its steps were
/// encrypted with, its retries get `record-damaged`, but you can still settle or release it.
///
/// To turn encryption on in a running service, also deploy three times, because an instance without the wrapper cannot
/// read encrypted responses:
///
/// 1. Install the wrapper on all instances with [`write_plain`](Self::write_plain).
/// 2. Replace that with [`accept_plain`](Self::accept_plain).
/// 3. Remove that when the retention has passed.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{EncryptedStore, EncryptionKeys, IdempotencyLayer, MemoryStore};
///
/// # let (new, old) = ([2; 32], [1; 32]);
/// let keys = EncryptionKeys::new(2, new).also_read(1, old);
/// let layer = IdempotencyLayer::new(EncryptedStore::new(MemoryStore::new(), keys));
/// # let _ = layer;
/// # }
/// ```
///
/// # Errors
///
/// Calls fail if the inner store does. A record [counts as damaged](StoreError::is_damaged) if its response was
/// changed, is not encrypted, or was encrypted with an unknown key.
///
/// # Cancel safety
///
/// Calls are as safe to cancel as those of the inner store.
#[derive(Debug, Clone)]
pub struct EncryptedStore<S> {
    store: S,
    keys: Arc<EncryptionKeys>,
    accept_plain: bool,
    write_plain: bool,
}

impl<S> EncryptedStore<S> {
    /// Encrypts the responses that `store` saves.
    #[must_use]
    pub fn new(store: S, keys: EncryptionKeys) -> Self {
        Self { store, keys: Arc::new(keys), accept_plain: false, write_plain: false }
    }

    /// Also replays responses that are not encrypted. Use it while there are records from before you turned on
    /// encryption. Default: such responses count as damaged, because an attacker with write access to the database
    /// could have added them.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{EncryptedStore, EncryptionKeys, MemoryStore};
    ///
    /// // For the first day, while there are responses from before:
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

    /// Reads both kinds of responses, but writes them without encryption. Default: responses are encrypted.
    ///
    /// This is the first stage of turning encryption on, because instances without the wrapper can still read
    /// everything. To turn encryption off, first deploy [`accept_plain`](Self::accept_plain). Then deploy this option,
    /// and remove the wrapper when the retention has passed.
    #[must_use]
    pub fn write_plain(mut self) -> Self {
        self.write_plain = true;
        self.accept_plain()
    }

    fn cipher(&self, id: &RecordId, token: Token) -> RecordCipher {
        RecordCipher { keys: Arc::clone(&self.keys), id: id.clone(), token }
    }

    fn encrypt(&self, id: &RecordId, token: Token, response: &StoredResponse) -> Result<StoredResponse, StoreError> {
        if self.write_plain { Ok(response.clone()) } else { self.cipher(id, token).encrypt(response) }
    }

    fn decrypt(&self, id: &RecordId, token: Token, stored: &StoredResponse) -> Result<StoredResponse, StoreError> {
        if self.accept_plain && !stored.is_sealed() {
            Ok(stored.clone())
        } else {
            self.cipher(id, token).decrypt(stored)
        }
    }

    /// Like steps, a receipt that cannot be decrypted stays sealed.
    fn decrypt_receipts(&self, id: &RecordId, receipts: &[StoredResponse]) -> Vec<StoredResponse> {
        let decrypt = |receipt: &StoredResponse| {
            self.decrypt(id, receipts_token(), receipt)
                .unwrap_or_else(|_| StoredResponse::sealed(receipt.status(), &[]))
        };
        receipts.iter().map(decrypt).collect()
    }

    /// The version stays readable, because the inner store compares it.
    fn encrypt_steps(&self, id: &RecordId, steps: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let sealed = self.encrypt(id, steps_token(), steps)?;
        Ok(match steps.version() {
            Some(version) => sealed.with_version(version),
            None => sealed,
        })
    }

    /// Steps that cannot be decrypted are an error only if they are needed. Otherwise they come back sealed, so no run
    /// can use them, but their record can still be settled or released.
    fn decrypt_record(&self, id: &RecordId, mut record: Record, needs_steps: bool) -> Result<Record, StoreError> {
        if let State::Completed(response) = &mut record.state {
            *response = self.decrypt(id, record.token, response)?;
        }
        if let Some(steps) = &mut record.steps {
            match self.decrypt(id, steps_token(), steps) {
                Ok(decrypted) => *steps = decrypted,
                Err(error) if needs_steps => return Err(error),
                Err(_) if steps.is_sealed() => {}
                // Plain steps may be forged.
                Err(_) => *steps = StoredResponse::sealed(steps.status(), &[]),
            }
        }
        Ok(record)
    }
}

/// Steps outlive the claim under which they were done, so they are bound to their record only.
fn steps_token() -> Token {
    Token::from_uuid(Uuid::nil())
}

/// The same for receipts.
fn receipts_token() -> Token {
    Token::from_uuid(Uuid::max())
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Store> Store for EncryptedStore<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        Ok(match self.store.claim(id, claim).await? {
            // Each retry begins with a claim that replaces nothing, and settling never does.
            Claimed::Existing(record) => {
                Claimed::Existing(self.decrypt_record(id, record, claim.replaces.is_none())?)
            }
            acquired @ Claimed::Acquired { .. } => acquired,
        })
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
        self.store.lookup(id).await?.map(|record| self.decrypt_record(id, record, false)).transpose()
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
        self.store.receipt_statement(id, token, name_hash, &self.encrypt(id, receipts_token(), receipt)?)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        Ok(self.store.receipts(id, token).await?.map(|receipts| self.decrypt_receipts(id, &receipts)))
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        Ok(self.store.find_receipt(id, token, name_hash).await?.map(|receipts| self.decrypt_receipts(id, &receipts)))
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

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        self.store.as_inspect()
    }

    fn is_in_memory(&self) -> bool {
        self.store.is_in_memory()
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
        let inner = self.store.prepare(id, token, extensions);
        if self.write_plain { inner } else { Box::new(EncryptedTransaction(inner, self.cipher(id, token))) }
    }
}

#[derive(Debug)]
struct EncryptedTransaction(Box<dyn StoreTransaction>, RecordCipher);

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StoreTransaction for EncryptedTransaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        match self.1.encrypt(response) {
            Ok(sealed) => self.0.commit(&sealed, retention).await,
            Err(error) if error.is_rejected() => Err(error),
            Err(error) => {
                self.0.rollback().await;
                Err(error)
            }
        }
    }

    async fn rollback(&mut self) {
        self.0.rollback().await;
    }

    fn is_untouched(&self) -> bool {
        self.0.is_untouched()
    }
}
