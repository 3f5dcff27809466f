//! A wrapper around a store that encrypts responses.
//!
//! An encrypted response has its own kind in the stored format, and is never replayed as it is. If a layer finds one
//! but its store lacks the wrapper, `decide` reports that the record cannot be read, and the request does not run.
//! `EncryptedStore` binds each ciphertext to its scope, key, token and status.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Generate, Payload},
};
use http::{Extensions, StatusCode};
use uuid::Uuid;

use crate::{
    StoredResponse,
    store::{
        Claim, Claimed, Committed, Cursor, Fenced, Filter, Inspect, Lease, Page, Record, RecordId, State, Store,
        StoreError, StoreTransaction, Token, TransactionalStore,
    },
};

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
/// Each stored response grows by 65 bytes. Encryption runs in the request's task, at about a gigabyte per second.
///
/// # What it does not hide
///
/// These values are not encrypted: scope, key, status, attempt, times, the length of the response, and the fingerprint,
/// which is a SHA-256 of the request. With the fingerprint, an attacker can confirm a guess of the whole request. The
/// body of a request is never stored, with or without this wrapper. With write access to the database, an attacker can
/// still delete records and forge claims.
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
/// If you already have records without encryption, use [`accept_plain`](Self::accept_plain) for one retention. Install
/// the wrapper on all instances before any of them writes encrypted responses, because an instance without it cannot
/// read them.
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
/// Those of the inner store, and [`StoreError::is_damaged`] for a response that was changed, is not encrypted, or was
/// encrypted with an unknown key.
///
/// # Cancel safety
///
/// That of the inner store.
#[derive(Debug, Clone)]
pub struct EncryptedStore<S> {
    store: S,
    keys: Arc<EncryptionKeys>,
    accept_plain: bool,
}

impl<S> EncryptedStore<S> {
    /// Encrypts the responses that `store` saves.
    #[must_use]
    pub fn new(store: S, keys: EncryptionKeys) -> Self {
        Self { store, keys: Arc::new(keys), accept_plain: false }
    }

    /// Also replays responses that are not encrypted. Use it while there are records from before you turned on
    /// encryption. Default: such responses count as damaged, because an attacker with write access to the database
    /// could have added them.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{EncryptedStore, EncryptionKeys, MemoryStore};
    ///
    ///     /// // For the first day, while there are responses from before:
    /// # let secret = [1; 32];
    /// let store = EncryptedStore::new(MemoryStore::new(), EncryptionKeys::new(1, secret)).accept_plain();
    /// # let _ = store;
    /// # }
    /// ```
    #[must_use]
    pub fn accept_plain(mut self) -> Self {
        self.accept_plain = true;
        self
    }

    fn seal(&self, id: &RecordId, token: Token) -> Seal {
        Seal { keys: Arc::clone(&self.keys), id: id.clone(), token }
    }

    /// Steps outlive the claim under which they were done, so they are bound to their record only.
    fn seal_steps(&self, id: &RecordId) -> Seal {
        self.seal(id, Token::from_uuid(Uuid::nil()))
    }

    fn open(&self, id: &RecordId, mut record: Record) -> Result<Record, StoreError> {
        if let State::Completed(response) = &mut record.state
            && (response.is_sealed() || !self.accept_plain)
        {
            *response = self.seal(id, record.token).open(response)?;
        }
        if let Some(steps) = &mut record.steps
            && (steps.is_sealed() || !self.accept_plain)
        {
            *steps = self.seal_steps(id).open(steps)?;
        }
        Ok(record)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Store> Store for EncryptedStore<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        Ok(match self.store.claim(id, claim).await? {
            Claimed::Existing(record) => Claimed::Existing(self.open(id, record)?),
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
        let sealed = steps.map(|steps| self.seal_steps(id).close(steps)).transpose()?;
        self.store.renew(id, token, lease, sealed.as_ref()).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let sealed = self.seal(id, token).close(response)?;
        self.store.complete(id, token, &sealed, retention).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.store.release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.store.lookup(id).await?.map(|record| self.open(id, record)).transpose()
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.store.purge(limit).await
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
        Box::new(SealingTransaction(self.store.prepare(id, token, extensions), self.seal(id, token)))
    }
}

/// The keys of an [`EncryptedStore`]: one for writing, and any number for reading.
///
/// Each key has a number, which is stored with the data that it encrypted. `Debug` prints the numbers and never a key.
/// The memory of a key is overwritten when it is dropped.
///
/// ```
/// use tower_idempotency::EncryptionKeys;
///
/// let keys = EncryptionKeys::new(8, [0x5a; 32]).also_read(7, [0x3c; 32]);
/// assert_eq!(format!("{keys:?}"), "EncryptionKeys { writes: 8, reads: [7, 8] }");
/// ```
#[derive(Clone)]
pub struct EncryptionKeys {
    writes: u32,
    ciphers: BTreeMap<u32, XChaCha20Poly1305>,
}

impl EncryptionKeys {
    /// Writes with this key, and reads what was written with it.
    #[must_use]
    pub fn new(number: u32, key: [u8; 32]) -> Self {
        Self { writes: number, ciphers: BTreeMap::from([(number, cipher(key))]) }
    }

    /// Also reads responses that were written with this key.
    ///
    /// # Panics
    ///
    /// Panics if another key has the same number, because this is a configuration error.
    #[must_use]
    #[track_caller]
    pub fn also_read(mut self, number: u32, key: [u8; 32]) -> Self {
        let before = self.ciphers.insert(number, cipher(key));
        assert!(before.is_none(), "there are two encryption keys with the number {number}");
        self
    }
}

fn cipher(key: [u8; 32]) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new(&key.into())
}

impl fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reads: Vec<_> = self.ciphers.keys().collect();
        f.debug_struct("EncryptionKeys").field("writes", &self.writes).field("reads", &reads).finish()
    }
}

#[derive(Debug)]
struct SealingTransaction(Box<dyn StoreTransaction>, Seal);

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StoreTransaction for SealingTransaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        match self.1.close(response) {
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

/// The layout, with all numbers in big-endian order: version (1 byte), number of the key (4), nonce (24), ciphertext
/// with its tag (16 bytes longer than the encoded response).
const VERSION: u8 = 1;
const NUMBER: usize = 1;
const NONCE: usize = 5;
const CIPHERTEXT: usize = 29;

/// The start of the authenticated data, which separates it from other uses of the same key.
const DOMAIN: &[u8] = b"tower-idempotency stored response";

/// Encrypts and decrypts the response of one claim.
#[derive(Debug)]
struct Seal {
    keys: Arc<EncryptionKeys>,
    id: RecordId,
    token: Token,
}

impl Seal {
    fn close(&self, response: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let number = self.keys.writes;
        let cipher = self.keys.ciphers.get(&number).expect("`new` puts it there, and nothing is taken away");
        let nonce = XNonce::try_generate().map_err(StoreError::unavailable)?;
        let bound = self.bound(number, response.status());
        let payload = Payload { msg: response.as_encoded(), aad: &bound };
        let ciphertext =
            cipher.encrypt(&nonce, payload).map_err(|_| StoreError::rejected("the response is too long to encrypt"))?;
        let mut content = Vec::with_capacity(CIPHERTEXT + ciphertext.len());
        content.push(VERSION);
        content.extend_from_slice(&number.to_be_bytes());
        content.extend_from_slice(&nonce);
        content.extend_from_slice(&ciphertext);
        Ok(StoredResponse::sealed(response.status(), &content))
    }

    fn open(&self, sealed: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let Some(content) = sealed.sealed_content() else {
            return Err(StoreError::damaged("the stored response is not encrypted"));
        };
        if content.first() != Some(&VERSION) || content.len() < CIPHERTEXT {
            return Err(StoreError::damaged("the stored response is encrypted in an unknown format"));
        }
        let field = content[NUMBER..NONCE].try_into().expect("the range is four bytes long");
        let number = u32::from_be_bytes(field);
        let Some(cipher) = self.keys.ciphers.get(&number) else {
            return Err(StoreError::damaged(format!(
                "the stored response is encrypted with the key {number}, which is missing"
            )));
        };
        let nonce = XNonce::try_from(&content[NONCE..CIPHERTEXT]).expect("the range is as long as a nonce");
        let bound = self.bound(number, sealed.status());
        let encoded = cipher
            .decrypt(&nonce, Payload { msg: &content[CIPHERTEXT..], aad: &bound })
            .map_err(|_| StoreError::damaged("the stored response was changed, or it belongs to another record"))?;
        StoredResponse::from_encoded(encoded).map_err(StoreError::damaged)
    }

    /// Returns the data that the ciphertext is bound to. Texts follow their length, so two records never have the same
    /// data.
    fn bound(&self, number: u32, status: StatusCode) -> Vec<u8> {
        let (scope, key) = (self.id.scope().as_str(), self.id.key().as_str());
        let length = |text: &str| u64::try_from(text.len()).expect("no text is longer than that").to_be_bytes();
        [
            DOMAIN,
            &[VERSION],
            &number.to_be_bytes(),
            self.token.as_uuid().as_bytes(),
            &status.as_u16().to_be_bytes(),
            &length(scope),
            scope.as_bytes(),
            &length(key),
            key.as_bytes(),
        ]
        .concat()
    }
}
