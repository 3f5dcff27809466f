//! Encryption keys, and the format of an encrypted response.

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

/// The keys of an [`EncryptedStore`](crate::EncryptedStore): one key for encrypting, and any number for decrypting.
///
/// Each key has a number, which is stored with the data that the key encrypted. `Debug` prints only these numbers,
/// never a key. A key's memory is overwritten when it is dropped, but its subkey for fingerprints is not.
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
    pub(super) writes: u32,
    keys: BTreeMap<u32, Key>,
}

#[derive(Clone)]
struct Key {
    cipher: XChaCha20Poly1305,
    /// Its key is a subkey, which an HMAC derives from the cipher's key.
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

    /// Keys a fingerprint, and binds it to its record. Otherwise a reader of the store could see which requests are
    /// equal, and could test guesses by sending them from another account.
    pub(super) fn fingerprint(&self, number: u32, id: &RecordId, plain: Fingerprint) -> Option<Fingerprint> {
        let mut mac = self.keys.get(&number)?.fingerprints.clone().chain_update(plain.as_bytes());
        for text in [id.scope().as_str(), id.key().as_str()] {
            mac.update(&(text.len() as u64).to_be_bytes());
            mac.update(text.as_bytes());
        }
        Some(Fingerprint::keyed(mac.finalize().into_bytes().into(), number))
    }
}

impl Key {
    fn new(key: [u8; 32]) -> Self {
        let mac = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
        let subkey = mac(&key).chain_update(b"tower-idempotency fingerprint").finalize().into_bytes();
        Self { cipher: XChaCha20Poly1305::new(&key.into()), fingerprints: mac(&subkey) }
    }
}

/// Parses a list such as `2:HEX,1:HEX`, or one with a key on each line. Ignores case, quotes, and any whitespace around
/// its parts. Fails if the list is empty or malformed, or repeats a number. The error never contains a key.
impl FromStr for EncryptionKeys {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        let invalid = |fault: String| {
            let form = "expected NUMBER:HEX or NUMBER:HEX,NUMBER:HEX, where HEX is from `openssl rand -hex 32`";
            io::Error::new(io::ErrorKind::InvalidInput, format!("invalid encryption keys: {fault}; {form}"))
        };
        let mut writes = None;
        let mut keys = BTreeMap::new();
        for (entry, place) in text.split(',').flat_map(entries).zip(1..) {
            let (number, key) = parse_entry(entry).map_err(|fault| invalid(format!("entry {place} {fault}")))?;
            if keys.insert(number, Key::new(key)).is_some() {
                return Err(invalid(format!("entry {place} repeats a number")));
            }
            writes.get_or_insert(number);
        }
        Ok(Self { writes: writes.expect("even an empty list has an entry"), keys })
    }
}

/// Returns the entries between two commas. A single entry may span several lines.
fn entries(text: &str) -> Vec<&str> {
    // Some editors start a file with a byte order mark, and Docker keeps the quotes of an environment file.
    let is_padding = |character: char| character.is_whitespace() || matches!(character, '\u{feff}' | '"' | '\'');
    if text.matches(':').count() <= 1 {
        return vec![text.trim_matches(is_padding)];
    }
    text.split(['\n', '\r']).map(|line| line.trim_matches(is_padding)).filter(|line| !line.is_empty()).collect()
}

fn parse_entry(entry: &str) -> Result<(u32, [u8; 32]), &'static str> {
    let fault = if entry.is_empty() { "is empty" } else { "does not start with a number and a colon" };
    let (number, key) = entry.split_once(':').ok_or(fault)?;
    let number = number.trim().parse().map_err(|_| fault)?;
    Ok((number, FromHex::from_hex(key.trim()).map_err(|_| "does not have exactly 64 hexadecimal digits")?))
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
            return Err(StoreError::damaged(diagnosed("the stored response is not encrypted")));
        };
        if content.first() != Some(&VERSION) || content.len() < CIPHERTEXT {
            return Err(StoreError::damaged(diagnosed("the stored response is encrypted in an unknown format")));
        }
        let field = content[NUMBER..NONCE].try_into().expect("the range is four bytes long");
        let number = u32::from_be_bytes(field);
        let Some(Key { cipher, .. }) = self.keys.keys.get(&number) else {
            return Err(StoreError::damaged(diagnosed(format!(
                "the stored response is encrypted with the key {number}, which is missing"
            ))));
        };
        let nonce = XNonce::try_from(&content[NONCE..CIPHERTEXT]).expect("the range is as long as a nonce");
        let aad = self.associated_data(number, sealed.status());
        let encoded = cipher.decrypt(&nonce, Payload { msg: &content[CIPHERTEXT..], aad: &aad }).map_err(|_| {
            StoreError::damaged(diagnosed(format!(
                "the encryption key {number} is wrong, or the stored response was changed, or it belongs to \
                 another record"
            )))
        })?;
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
