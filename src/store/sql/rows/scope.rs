//! Converts a scope to and from the text in its column.
//!
//! A *scope* is the tenant or user that an idempotency key belongs to. It can be any text, but PostgreSQL cannot store
//! NUL, and an index limits the length. Two scopes must never be stored as the same text, because one user could then
//! get another's response.
//!
//! | scope | stored as |
//! | --- | --- |
//! | `alice` | `alice` |
//! | `a\b` | `a\\b` |
//! | `a`, NUL, `b` | `a\0b` |
//! | over 512 bytes after escaping | `\sha256:` and the scope's digest |
//!
//! This encoding and [`MAX_SCOPE_BYTES`] are part of the stored data. After a change, a retry would not find the row of
//! its first request if its scope is affected, and would run again.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

use crate::{fingerprint::hex, key::Scope, store::RecordId};

/// The longest scope that is stored as text, in bytes. PostgreSQL limits an index entry to 2,704 bytes, and MySQL to
/// 3,072.
pub(super) const MAX_SCOPE_BYTES: usize = 512;

/// Returns the scope and key of a record as they are stored.
pub(crate) fn stored_id(id: &RecordId) -> (Cow<'_, str>, &str) {
    (stored_scope(id.scope().as_str()), id.key().as_str())
}

/// Returns the text under which a scope is stored, which is usually the scope itself.
pub(crate) fn stored_scope(scope: &str) -> Cow<'_, str> {
    if scope.len() <= MAX_SCOPE_BYTES && !scope.contains(['\0', '\\']) {
        return Cow::Borrowed(scope);
    }

    let escaped = scope.replace('\\', "\\\\").replace('\0', "\\0");
    if escaped.len() <= MAX_SCOPE_BYTES {
        return Cow::Owned(escaped);
    }

    // No escaped scope can look like this digest, because it never has a single backslash before an `s`.
    Cow::Owned(format!("\\sha256:{}", hex(&Sha256::digest(scope.as_bytes()))))
}

/// Reverses [`stored_scope`]. Returns `None` if only the scope's digest was stored.
pub(crate) fn scope_of(stored: &str) -> Option<Scope> {
    if !stored.contains('\\') {
        return Some(Scope::new(stored));
    }

    let mut scope = String::with_capacity(stored.len());
    let mut characters = stored.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            scope.push(character);
            continue;
        }
        match characters.next()? {
            '\\' => scope.push('\\'),
            '0' => scope.push('\0'),
            _ => return None,
        }
    }
    Some(Scope::new(scope))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_scopes_are_never_kept_as_one_text() {
        let long = "x".repeat(4096);
        let scopes =
            ["", "a", "\0", "\\", "\\0", "\\\\", "\\\0", "a\0b", "a\\0b", &long, &long[1..], &"\0".repeat(300)];
        let kept: std::collections::HashSet<_> = scopes.iter().map(|scope| stored_scope(scope)).collect();
        assert_eq!(kept.len(), scopes.len());
        assert!(kept.iter().all(|text| text.len() <= MAX_SCOPE_BYTES && !text.contains('\0')));
        let digest = stored_scope(&long);
        assert_ne!(stored_scope(&digest), digest, "a scope that looks like a digest is escaped");
        for scope in scopes {
            let found = scope_of(&stored_scope(scope));
            assert_eq!(found, (scope.len() <= 256).then(|| Scope::new(scope)), "{scope:?}");
        }
    }
}
