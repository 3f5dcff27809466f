//! Reads the keys that the application uses to encrypt its responses.

use std::{collections::BTreeSet, env, fs, sync::Arc};

use hex::FromHex;
use tower_idempotency::{EncryptedStore, EncryptionKeys, store::Inspect};

use crate::{
    failure::Failure,
    options::{Command, Options},
    quote::word,
};

const VARIABLE: &str = "IDEMPOTENCY_ENCRYPTION_KEYS";

pub(crate) struct Keys {
    /// Only the key that encrypts.
    pub(crate) first: EncryptionKeys,
    pub(crate) all: EncryptionKeys,
}

/// Wraps a store so that responses are encrypted and decrypted.
pub(crate) fn wrap(store: Arc<dyn Inspect>, keys: EncryptionKeys) -> Arc<dyn Inspect> {
    Arc::new(EncryptedStore::new(store, keys).accept_plain())
}

/// Reads the keys from the options, or else from the environment.
pub(crate) fn keys(options: &Options) -> Result<Option<Keys>, Failure> {
    // A bad variable must not stop a command that decrypts nothing, such as a nightly purge.
    // `list` and `stats` need the keys, because an `attempt_id` can depend on the steps.
    let needs_keys = !matches!(options.command, Command::Forget(_) | Command::Purge);
    if let Some(list) = env::var_os(VARIABLE).filter(|_| needs_keys && options.encryption_key.is_empty()) {
        let parse = |list: &str| list.parse().map_err(|error| Failure::Usage(format!("{VARIABLE}: {error}")));
        let list = list.to_string_lossy();
        let all = parse(&list)?;
        let (number, rest) = list.split_once(':').expect("a valid list has a key");
        let first = parse(&format!("{number}:{:.64}", rest.trim_start()))?;
        return Ok(Some(Keys { first, all }));
    }
    let mut keys = None;
    let mut numbers = BTreeSet::new();
    for text in &options.encryption_key {
        let (number, key) = read(text).map_err(Failure::Usage)?;
        if !numbers.insert(number) {
            return Err(Failure::Usage(format!("there are two encryption keys with the number {number}")));
        }
        keys = Some(match keys {
            None => Keys { first: EncryptionKeys::new(number, key), all: EncryptionKeys::new(number, key) },
            Some(Keys { first, all }) => Keys { first, all: all.also_read(number, key) },
        });
    }
    Ok(keys)
}

fn read(text: &str) -> Result<(u32, [u8; 32]), String> {
    let (number, file) = text.split_once(':').unwrap_or_default();
    let number = number.parse().map_err(|_| "--encryption-key must have the form NUMBER:FILE")?;
    if <[u8; 32]>::from_hex(file).is_ok() {
        return Err("--encryption-key takes the name of a file, not the key itself, because other users can read \
                    the command line"
            .to_owned());
    }
    // The error omits the name, which may be the key in another encoding.
    let content = fs::read(file).map_err(|error| format!("cannot read encryption key {number}: {error}"))?;
    let key = <[u8; 32]>::try_from(&content[..]).ok().or_else(|| from_text(&content));
    Ok((number, key.ok_or_else(|| format!("{} must contain 32 bytes or 64 hexadecimal digits", word(file)))?))
}

/// Decodes hexadecimal digits, which an editor or PowerShell may have saved with a byte order mark.
fn from_text(content: &[u8]) -> Option<[u8; 32]> {
    let ascii = match content {
        [0xff, 0xfe, utf16 @ ..] | [0xfe, 0xff, utf16 @ ..] => {
            utf16.iter().copied().filter(|byte| *byte != 0).collect()
        }
        [0xef, 0xbb, 0xbf, utf8 @ ..] | utf8 => utf8.to_vec(),
    };
    FromHex::from_hex(ascii.trim_ascii()).ok()
}
