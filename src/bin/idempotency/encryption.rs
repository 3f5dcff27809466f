//! Reads the keys that the application uses to encrypt its responses.
//!
//! The keys come from the files in `--encryption-key`, or else from an environment variable. The first key encrypts,
//! and all of them decrypt. `store::open` calls this module to wrap the store, and `encryption_check` later verifies
//! that the keys are those of the service.

use std::{collections::BTreeSet, env, fs, sync::Arc};

use hex::FromHex;
use tower_idempotency::{EncryptedStore, EncryptionKeys, store::Inspect};

use crate::{
    failure::Failure,
    options::{Command, Options},
    quote,
};

const KEYS_VARIABLE: &str = "IDEMPOTENCY_ENCRYPTION_KEYS";

/// The secret bytes of one encryption key.
type Secret = [u8; 32];

/// The length of a [`Secret`] in hexadecimal digits.
const SECRET_DIGITS: usize = 64;

/// The operator's encryption keys.
pub(crate) struct Keys {
    /// Only the key that encrypts.
    pub(crate) first: EncryptionKeys,
    /// The key that encrypts, and all keys that only decrypt.
    pub(crate) all: EncryptionKeys,
}

/// Wraps a store so that it encrypts and decrypts responses. Responses that are not encrypted stay readable.
pub(crate) fn wrap(store: Arc<dyn Inspect>, keys: EncryptionKeys) -> Arc<dyn Inspect> {
    Arc::new(EncryptedStore::new(store, keys).accept_plain())
}

/// Reads the keys from the options, or else from the environment. Returns `None` if the command runs without keys.
pub(crate) fn read_keys(options: &Options) -> Result<Option<Keys>, Failure> {
    if !options.encryption_key.is_empty() {
        return read_key_files(&options.encryption_key);
    }

    // A malformed variable must not stop a command that decrypts nothing, such as a nightly purge.
    // `list` and `stats` do need the keys, because an attempt ID can depend on the steps.
    if matches!(options.command, Command::Forget(_) | Command::Purge) {
        return Ok(None);
    }

    let Some(list) = env::var_os(KEYS_VARIABLE) else { return Ok(None) };
    parse_key_list(&list.to_string_lossy()).map(Some)
}

/// Parses the value of the environment variable, which has the form `NUMBER:HEX,NUMBER:HEX`.
fn parse_key_list(list: &str) -> Result<Keys, Failure> {
    let invalid = |error| Failure::usage(format!("{KEYS_VARIABLE}: {error}"));
    let all = list.parse().map_err(invalid)?;

    // `EncryptionKeys` does not reveal its keys, so the first one is cut from the text and parsed again.
    let (number, rest) = list.split_once(':').expect("a valid list has a key");
    let secret: String = rest.trim_start().chars().take(SECRET_DIGITS).collect();
    let first = format!("{number}:{secret}").parse().map_err(invalid)?;

    Ok(Keys { first, all })
}

/// Reads the keys that the arguments of `--encryption-key` name. Each argument has the form `NUMBER:FILE`.
fn read_key_files(arguments: &[String]) -> Result<Option<Keys>, Failure> {
    let mut keys = None;
    let mut numbers = BTreeSet::new();

    for argument in arguments {
        let (number, file) = argument.split_once(':').unwrap_or_default();
        let number = number.parse().map_err(|_| Failure::usage("--encryption-key must have the form NUMBER:FILE"))?;
        let secret = read_secret(number, file)?;

        let is_new = numbers.insert(number);
        if !is_new {
            return Err(Failure::usage(format!("there are two encryption keys with the number {number}")));
        }

        keys = Some(match keys {
            None => Keys { first: EncryptionKeys::new(number, secret), all: EncryptionKeys::new(number, secret) },
            Some(Keys { first, all }) => Keys { first, all: all.also_read(number, secret) },
        });
    }
    Ok(keys)
}

/// Reads the secret of the key `number` from a file, which contains either its bytes or their hexadecimal digits.
fn read_secret(number: u32, file: &str) -> Result<Secret, Failure> {
    if Secret::from_hex(file).is_ok() {
        return Err(Failure::usage(
            "--encryption-key takes the name of a file, not the key itself, because other users can read the command \
             line",
        ));
    }

    // This error omits the file's name, which may be the key in another encoding.
    let content =
        fs::read(file).map_err(|error| Failure::usage(format!("cannot read encryption key {number}: {error}")))?;

    if let Ok(secret) = Secret::try_from(content.as_slice()) {
        return Ok(secret);
    }
    decode_hex_file(&content)
        .ok_or_else(|| Failure::usage(format!("{} must contain 32 bytes or 64 hexadecimal digits", quote::word(file))))
}

/// Decodes hexadecimal digits, which an editor or PowerShell may have saved with a byte order mark.
fn decode_hex_file(content: &[u8]) -> Option<Secret> {
    let digits = match content {
        // In UTF-16 of either byte order, an ASCII character consists of its own byte and a zero.
        [0xff, 0xfe, utf16 @ ..] | [0xfe, 0xff, utf16 @ ..] => {
            utf16.iter().copied().filter(|byte| *byte != 0).collect()
        }
        [0xef, 0xbb, 0xbf, utf8 @ ..] => utf8.to_vec(),
        ascii => ascii.to_vec(),
    };
    Secret::from_hex(digits.trim_ascii()).ok()
}
