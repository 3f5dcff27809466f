//! Encryption keys, and the format of an encrypted response.

use std::{collections::BTreeMap, fmt, io, str::FromStr, sync::Arc};

use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Generate, Payload},
};
use hmac::{Hmac, Mac};
use http::StatusCode;
use sha2::Sha256;

use crate::{
    fingerprint::Fingerprint,
    response::StoredResponse,
    store::{RecordId, StoreError, Token},
};

/// The keys of an [`EncryptedStore`](crate::EncryptedStore): one key for encrypting, and any number for decrypting.
///
/// Each key has a number, which is stored with the data that the key encrypted. `Debug` prints only these numbers,
/// never a key. A key's memory is overwritten when it is dropped.
///
/// ```
/// use tower_idempotency::EncryptionKeys;
///
/// let keys = EncryptionKeys::new(8, [0x5a; 32]).also_read(7, [0x3c; 32]);
/// assert_eq!(format!("{keys:?}"), "EncryptionKeys { writes: 8, reads: [7, 8] }");
/// ```
#[doc(alias = "keyring")]
#[derive(Clone)]
pub struct EncryptionKeys {
    pub(super) writes: u32,
    keys: BTreeMap<u32, Key>,
}

#[derive(Clone)]
struct Key {
    cipher: XChaCha20Poly1305,
    /// It has a subkey, from which the key cannot be computed.
    fingerprints: Hmac<Sha256>,
}

impl EncryptionKeys {
    /// Creates a set with one key, which encrypts new responses and decrypts them again. `number` identifies the key.
    #[must_use]
    pub fn new(number: u32, key: [u8; 32]) -> Self {
        Self { writes: number, keys: BTreeMap::from([(number, Key::new(key))]) }
    }

    /// Adds a key that is used only for decrypting, such as the previous key during a rotation.
    ///
    /// # Panics
    ///
    /// Panics if another key has the same number, because this is a configuration error.
    #[must_use]
    #[track_caller]
    pub fn also_read(mut self, number: u32, key: [u8; 32]) -> Self {
        let before = self.keys.insert(number, Key::new(key));
        assert!(before.is_none(), "there are two encryption keys with the number {number}");
        self
    }

    /// Keys a fingerprint. It is bound to its record, or anyone who can read the store could see which users have the
    /// same password, and could test guesses by sending them from an account of their own.
    pub(super) fn fingerprint(&self, number: u32, id: &RecordId, plain: Fingerprint) -> Option<Fingerprint> {
        let mut mac = self.keys.get(&number)?.fingerprints.clone().chain_update(plain.as_bytes());
        for text in [id.scope().as_str(), id.key().as_str()] {
            mac.update(&(text.len() as u64).to_be_bytes());
            mac.update(text.as_bytes());
        }
        Some(Fingerprint::keyed(mac.finalize().into_bytes().into(), number))
    }

    /// Fails if the key of a fingerprint is missing. A mismatch would tell the client to start again with a new key.
    pub(super) fn check_readable(&self, stored: Fingerprint) -> Result<(), StoreError> {
        match stored.key_number().filter(|number| !self.keys.contains_key(number)) {
            Some(number) => {
                Err(StoreError::damaged(format!("the fingerprint needs the key {number}, which is missing")))
            }
            None => Ok(()),
        }
    }
}

impl Key {
    fn new(key: [u8; 32]) -> Self {
        let mac = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
        let subkey = mac(&key).chain_update(b"tower-idempotency fingerprint").finalize().into_bytes();
        Self { cipher: XChaCha20Poly1305::new(&key.into()), fingerprints: mac(&subkey) }
    }
}

/// Reads a list such as `2:KEY,1:KEY`, in which each key has 64 hexadecimal digits, as `openssl rand -hex 32` prints
/// them. The first key encrypts, and all of them decrypt. An error never contains any part of the text.
impl FromStr for EncryptionKeys {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        let invalid = |message| io::Error::new(io::ErrorKind::InvalidInput, message);
        let read = |item: &str| {
            let (number, key) = item.trim().split_once(':')?;
            Some((number.parse().ok()?, hex::FromHex::from_hex(key).ok()?))
        };
        let (mut writes, mut keys) = (None, BTreeMap::new());
        for item in text.split(',') {
            let (number, key) = read(item)
                .ok_or_else(|| invalid("each encryption key must be a number, a colon and 64 hexadecimal digits"))?;
            if keys.insert(number, Key::new(key)).is_some() {
                return Err(invalid("two encryption keys have the same number"));
            }
            writes.get_or_insert(number);
        }
        Ok(Self { writes: writes.expect("`split` returns at least one item"), keys })
    }
}

impl fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reads: Vec<_> = self.keys.keys().collect();
        f.debug_struct("EncryptionKeys").field("writes", &self.writes).field("reads", &reads).finish()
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
pub(super) struct RecordCipher {
    pub(super) keys: Arc<EncryptionKeys>,
    pub(super) id: RecordId,
    pub(super) token: Token,
}

impl RecordCipher {
    pub(super) fn encrypt(&self, response: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let number = self.keys.writes;
        let Key { cipher, .. } = self.keys.keys.get(&number).expect("`new` puts it there, and nothing is taken away");
        let nonce = XNonce::try_generate().map_err(StoreError::unavailable)?;
        let aad = self.associated_data(number, response.status());
        let payload = Payload { msg: response.as_encoded(), aad: &aad };
        let ciphertext =
            cipher.encrypt(&nonce, payload).map_err(|_| StoreError::rejected("the response is too long to encrypt"))?;
        let mut content = Vec::with_capacity(CIPHERTEXT + ciphertext.len());
        content.push(VERSION);
        content.extend_from_slice(&number.to_be_bytes());
        content.extend_from_slice(&nonce);
        content.extend_from_slice(&ciphertext);
        Ok(StoredResponse::sealed(response.status(), &content))
    }

    pub(super) fn decrypt(&self, sealed: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let Some(content) = sealed.sealed_content() else {
            return Err(StoreError::damaged("the stored response is not encrypted"));
        };
        if content.first() != Some(&VERSION) || content.len() < CIPHERTEXT {
            return Err(StoreError::damaged("the stored response is encrypted in an unknown format"));
        }
        let field = content[NUMBER..NONCE].try_into().expect("the range is four bytes long");
        let number = u32::from_be_bytes(field);
        let Some(Key { cipher, .. }) = self.keys.keys.get(&number) else {
            return Err(StoreError::damaged(format!(
                "the stored response is encrypted with the key {number}, which is missing"
            )));
        };
        let nonce = XNonce::try_from(&content[NONCE..CIPHERTEXT]).expect("the range is as long as a nonce");
        let aad = self.associated_data(number, sealed.status());
        let encoded = cipher
            .decrypt(&nonce, Payload { msg: &content[CIPHERTEXT..], aad: &aad })
            .map_err(|_| StoreError::damaged("the stored response was changed, or it belongs to another record"))?;
        StoredResponse::from_encoded(encoded).map_err(StoreError::damaged)
    }

    /// Returns the associated data to which the ciphertext is bound. The scope and the key are length-prefixed, so two
    /// records never have the same data.
    fn associated_data(&self, number: u32, status: StatusCode) -> Vec<u8> {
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
