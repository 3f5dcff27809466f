//! The cryptography of [`EncryptedStore`](super::EncryptedStore): its keys, and the format of an encrypted response.
//!
//! [`EncryptionKeys`] is a set of numbered keys, one of which encrypts. Each ciphertext names its key, so older
//! responses stay readable after a new key is introduced. A key has two uses:
//!
//! * [`RecordCipher`] encrypts and decrypts the responses of one record. A record is identified by its *scope* (the
//!   user or tenant) and its idempotency key.
//! * [`EncryptionKeys::fingerprint`] protects the *fingerprint*, the hash of a request that is stored with its record.
//!   From a bare hash, a reader of the database could confirm a guessed request, such as one with a password.
//!
//! An encrypted (*sealed*) response has this content, with all numbers in big-endian order:
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | the format's version |
//! | 4 | the number of the encryption key |
//! | 24 | a random nonce |
//! | the rest | the XChaCha20-Poly1305 ciphertext of the encoded response, and its tag of 16 bytes |
//!
//! **Existing records depend on this layout, on both `*_DOMAIN` constants, and on the order of the inputs to the HMAC
//! and the associated data.** After a change, they could no longer be decrypted, or would no longer match their
//! retries.

use std::{collections::BTreeMap, fmt, io, str::FromStr, sync::Arc};

use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Generate, Payload},
};
use hex::FromHex;
use hmac::{Hmac, Mac};
use http::StatusCode;
use sha2::Sha256;

use crate::{
    fingerprint::Fingerprint,
    response::StoredResponse,
    store::{RecordId, StoreError, Token, diagnosed},
};

const FORMAT_VERSION: u8 = 1;

// The offsets of the fields that follow the version.
const KEY_NUMBER_START: usize = 1;
const NONCE_START: usize = 5;
const CIPHERTEXT_START: usize = 29;

/// The start of the associated data, which separates it from other uses of the same key.
const RESPONSE_DOMAIN: &[u8] = b"tower-idempotency stored response";

/// The message whose HMAC is the subkey for fingerprints.
const FINGERPRINT_DOMAIN: &[u8] = b"tower-idempotency fingerprint";

/// The keys of an [`EncryptedStore`](crate::EncryptedStore): one key for encrypting, and any number for decrypting.
///
/// A key is 32 random bytes. Never derive it from a password. Each key has a number, which is stored with the data that
/// the key encrypted. `Debug` prints only these numbers.
///
/// To read the keys from a secret or an environment variable, parse a list such as `2:HEX,1:HEX`. Its first key
/// encrypts, and all of its keys decrypt. `echo 1:$(openssl rand -hex 32)` prints a list with one new key.
///
/// ```
/// use tower_idempotency::EncryptionKeys;
///
/// # let text = format!("2:{},1:{}", "5a".repeat(32), "3c".repeat(32));
/// let keys: EncryptionKeys = text.parse()?;
/// assert_eq!(format!("{keys:?}"), "EncryptionKeys { writes: 2, reads: [1, 2] }");
/// # Ok::<_, std::io::Error>(())
/// ```
#[doc(alias = "keyring")]
#[derive(Clone)]
pub struct EncryptionKeys {
    /// The number of the key that encrypts. `keys` always contains that key.
    pub(super) current: u32,
    keys: BTreeMap<u32, Key>,
}

/// One encryption key, prepared for both of its uses.
#[derive(Clone)]
struct Key {
    cipher: XChaCha20Poly1305,
    /// The HMAC for fingerprints. It uses a subkey that is derived from the encryption key.
    fingerprint_mac: Hmac<Sha256>,
}

impl EncryptionKeys {
    /// Creates a set with one key, which encrypts new responses and decrypts them again. `number` identifies the key.
    #[must_use]
    pub fn new(number: u32, key: [u8; 32]) -> Self {
        Self { current: number, keys: BTreeMap::from([(number, Key::new(key))]) }
    }

    /// Adds a key that is used only for decrypting, such as the previous key during a rotation.
    ///
    /// # Panics
    ///
    /// Panics if another key has the same number, because this is a configuration error.
    #[must_use]
    #[track_caller]
    pub fn also_read(mut self, number: u32, key: [u8; 32]) -> Self {
        let replaced = self.keys.insert(number, Key::new(key));
        assert!(replaced.is_none(), "there are two encryption keys with the number {number}");
        self
    }

    /// Returns the HMAC of a fingerprint under the key with this number, or `None` if that key is missing.
    ///
    /// The HMAC also covers the record's ID. Otherwise a reader of the store could see which requests are equal, and
    /// could test guesses by sending them from another account.
    pub(super) fn fingerprint(&self, number: u32, id: &RecordId, plain: Fingerprint) -> Option<Fingerprint> {
        let mut mac = self.keys.get(&number)?.fingerprint_mac.clone();
        mac.update(plain.as_bytes());
        for text in [id.scope().as_str(), id.key().as_str()] {
            mac.update(&length_prefix(text));
            mac.update(text.as_bytes());
        }

        let digest = mac.finalize().into_bytes();
        Some(Fingerprint::keyed(digest.into(), number))
    }
}

impl Key {
    fn new(key: [u8; 32]) -> Self {
        let subkey = new_hmac(&key).chain_update(FINGERPRINT_DOMAIN).finalize().into_bytes();
        Self { cipher: XChaCha20Poly1305::new(&key.into()), fingerprint_mac: new_hmac(&subkey) }
    }
}

fn new_hmac(key: &[u8]) -> Hmac<Sha256> {
    Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length")
}

/// Parses a list such as `2:HEX,1:HEX`, or one with a key on each line. Ignores case, quotes, and any whitespace around
/// its parts. Fails if the list is empty or malformed, or repeats a number. The error never contains a key.
impl FromStr for EncryptionKeys {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        let mut first_number = None;
        let mut keys = BTreeMap::new();
        for (index, entry) in text.split(',').flat_map(split_entries).enumerate() {
            let (number, key) = parse_entry(entry).map_err(|fault| invalid_entry(index, fault))?;
            if keys.contains_key(&number) {
                return Err(invalid_entry(index, "repeats a number"));
            }
            keys.insert(number, Key::new(key));
            first_number.get_or_insert(number);
        }

        let current = first_number.expect("even an empty list has an entry");
        Ok(Self { current, keys })
    }
}

/// Splits the text between two commas into its entries, and trims them.
fn split_entries(text: &str) -> Vec<&str> {
    // Each entry has one colon. With several colons, line breaks separate the entries. With one, a line break is only
    // padding, as in `1:` followed by the digits on the next line.
    let has_several_entries = text.matches(':').count() > 1;
    if !has_several_entries {
        return vec![trim_padding(text)];
    }
    text.split(['\n', '\r']).map(trim_padding).filter(|line| !line.is_empty()).collect()
}

fn trim_padding(text: &str) -> &str {
    // Some editors start a file with a byte order mark, and Docker keeps the quotes of an environment file.
    text.trim_matches(|character: char| character.is_whitespace() || matches!(character, '\u{feff}' | '"' | '\''))
}

/// Parses `NUMBER:HEX` into a key's number and its bytes. The error says what is wrong, and never quotes the entry.
fn parse_entry(entry: &str) -> Result<(u32, [u8; 32]), &'static str> {
    const NO_NUMBER: &str = "does not start with a number and a colon";

    if entry.is_empty() {
        return Err("is empty");
    }
    let (number, digits) = entry.split_once(':').ok_or(NO_NUMBER)?;
    let number = number.trim().parse().map_err(|_| NO_NUMBER)?;
    let key = FromHex::from_hex(digits.trim()).map_err(|_| "does not have exactly 64 hexadecimal digits")?;
    Ok((number, key))
}

/// Returns the error for a list whose entry at `index` has this fault.
fn invalid_entry(index: usize, fault: &str) -> io::Error {
    let position = index + 1;
    let hint = "expected NUMBER:HEX or NUMBER:HEX,NUMBER:HEX, where HEX is from `openssl rand -hex 32`";
    io::Error::new(io::ErrorKind::InvalidInput, format!("invalid encryption keys: entry {position} {fault}; {hint}"))
}

impl fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reads: Vec<_> = self.keys.keys().collect();
        f.debug_struct("EncryptionKeys").field("writes", &self.current).field("reads", &reads).finish()
    }
}

/// Encrypts and decrypts values that are bound to one record and one token. A ciphertext that is copied to another
/// record cannot be decrypted there.
#[derive(Debug)]
pub(super) struct RecordCipher {
    pub(super) keys: Arc<EncryptionKeys>,
    pub(super) id: RecordId,
    /// For a response, the token that its record has. The response therefore cannot be decrypted if it is copied into a
    /// later record for the same idempotency key, which has another token.
    pub(super) token: Token,
}

impl RecordCipher {
    /// Encrypts a response with the current key, and returns it sealed. Only its status stays readable.
    pub(super) fn encrypt(&self, response: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let key_number = self.keys.current;
        let key = self.keys.keys.get(&key_number).expect("the current key is never removed");

        let nonce = XNonce::try_generate().map_err(StoreError::unavailable)?;
        let associated_data = self.associated_data(key_number, response.status());
        let payload = Payload { msg: response.as_encoded(), aad: &associated_data };
        let Ok(ciphertext) = key.cipher.encrypt(&nonce, payload) else {
            return Err(StoreError::rejected("the response is too long to encrypt"));
        };

        let mut content = Vec::with_capacity(CIPHERTEXT_START + ciphertext.len());
        content.push(FORMAT_VERSION);
        content.extend_from_slice(&key_number.to_be_bytes());
        content.extend_from_slice(&nonce);
        content.extend_from_slice(&ciphertext);
        Ok(StoredResponse::sealed(response.status(), &content))
    }

    /// Decrypts a sealed response with the key that it names. Every failure counts as a damaged record.
    pub(super) fn decrypt(&self, sealed: &StoredResponse) -> Result<StoredResponse, StoreError> {
        let Some(content) = sealed.sealed_content() else {
            return Err(damaged("the stored response is not encrypted"));
        };
        if content.first() != Some(&FORMAT_VERSION) || content.len() < CIPHERTEXT_START {
            return Err(damaged("the stored response is encrypted in an unknown format"));
        }

        let key_number = content[KEY_NUMBER_START..NONCE_START].try_into().expect("the range is four bytes long");
        let key_number = u32::from_be_bytes(key_number);
        let Some(key) = self.keys.keys.get(&key_number) else {
            return Err(damaged(format!(
                "the stored response is encrypted with the key {key_number}, which is missing"
            )));
        };

        let nonce = XNonce::try_from(&content[NONCE_START..CIPHERTEXT_START]).expect("the range is as long as a nonce");
        let associated_data = self.associated_data(key_number, sealed.status());
        let payload = Payload { msg: &content[CIPHERTEXT_START..], aad: &associated_data };
        let Ok(encoded) = key.cipher.decrypt(&nonce, payload) else {
            return Err(damaged(format!(
                "the encryption key {key_number} is wrong, or the stored response was changed, or it belongs to \
                 another record"
            )));
        };
        StoredResponse::from_encoded(encoded).map_err(StoreError::damaged)
    }

    /// Returns the associated data to which the ciphertext is bound. Decryption fails if any part of it has changed.
    fn associated_data(&self, key_number: u32, status: StatusCode) -> Vec<u8> {
        let scope = self.id.scope().as_str();
        let key = self.id.key().as_str();
        [
            RESPONSE_DOMAIN,
            &[FORMAT_VERSION],
            &key_number.to_be_bytes(),
            self.token.as_uuid().as_bytes(),
            &status.as_u16().to_be_bytes(),
            &length_prefix(scope),
            scope.as_bytes(),
            &length_prefix(key),
            key.as_bytes(),
        ]
        .concat()
    }
}

/// Encodes the length of a scope or a key. Without it, the IDs `("ab", "c")` and `("a", "bc")` would have the same
/// bytes.
fn length_prefix(text: &str) -> [u8; 8] {
    (text.len() as u64).to_be_bytes()
}

/// Returns the error for a value that cannot be decrypted. The reason is logged.
fn damaged(reason: impl Into<String>) -> StoreError {
    StoreError::damaged(diagnosed(reason))
}
