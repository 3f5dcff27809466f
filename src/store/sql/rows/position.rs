//! Says where a page begins when a SQL store lists its rows by scope (the tenant or user) and idempotency key.
//!
//! A page ends with a [`Cursor`], an opaque text that names its last row. For the scope `alice` and the key `k1`, that
//! is `5:alicek1`. [`Position::after`] turns the cursor into the bounds of the next page. Each store has its own SQL
//! for them, which amounts to this condition:
//!
//! ```text
//! where (scope, idempotency_key) > (position.scope, position.key) and scope <= position.last_scope
//! ```
//!
//! All scopes here are in the escaped form that [`stored_scope`] returns.

use super::scope::{MAX_SCOPE_BYTES, stored_scope};
use crate::store::{Cursor, Filter, StoreError};

/// The position where a page of a listing begins. Records are ordered by their stored scope, and then by their key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Position {
    /// The stored scope of the record before the page.
    pub(crate) scope: String,
    /// The key of the record before the page.
    pub(crate) key: String,
    /// The last scope to list: the requested one, or a text that sorts after every possible scope.
    pub(crate) last_scope: String,
}

impl Position {
    /// Returns the position of the page after `cursor`, or of the first page if there is no cursor.
    pub(crate) fn after(filter: &Filter, cursor: Option<&Cursor>) -> Result<Self, StoreError> {
        let wanted_scope = filter.wanted_scope().map(|scope| stored_scope(scope.as_str()).into_owned());
        let last_scope = wanted_scope.clone().unwrap_or_else(text_after_all_scopes);

        let Some(cursor) = cursor else {
            // No key is empty, so the empty key comes before all records of a scope.
            return Ok(Self { scope: wanted_scope.unwrap_or_default(), key: String::new(), last_scope });
        };
        let Some((scope, key)) = parse_cursor(cursor) else {
            return Err(StoreError::rejected("the cursor belongs to another store"));
        };
        if wanted_scope.is_some_and(|wanted_scope| wanted_scope != scope) {
            return Err(StoreError::rejected("the cursor belongs to another scope's list"));
        }
        Ok(Self { scope: scope.to_owned(), key: key.to_owned(), last_scope })
    }

    /// Returns the cursor after a record. The cursor starts with the length of the scope, because a scope may contain
    /// any separator.
    pub(in crate::store::sql) fn cursor(scope: &str, key: &str) -> Cursor {
        Cursor::new(format!("{}:{scope}{key}", scope.len()))
    }
}

/// Returns the scope and the key that [`Position::cursor`] has encoded.
fn parse_cursor(cursor: &Cursor) -> Option<(&str, &str)> {
    let (scope_length, scope_and_key) = cursor.as_str().split_once(':')?;
    scope_and_key.split_at_checked(scope_length.parse().ok()?)
}

/// Returns a text that sorts after every stored scope: the highest character, repeated beyond the longest scope.
fn text_after_all_scopes() -> String {
    const HIGHEST_CHARACTER: &str = "\u{10ffff}";

    HIGHEST_CHARACTER.repeat(MAX_SCOPE_BYTES / HIGHEST_CHARACTER.len() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Scope;

    #[test]
    fn a_page_begins_after_the_record_that_its_cursor_names() {
        for (scope, key) in [("", "k"), ("a:1", "2:b"), ("é\\\\0", "k k")] {
            let position = Position::after(&Filter::new(), Some(&Position::cursor(scope, key))).unwrap();
            assert_eq!((&*position.scope, &*position.key), (scope, key));
            assert!(position.last_scope > stored_scope(&"\u{10ffff}".repeat(128)).into_owned());
        }
    }

    #[test]
    fn a_cursor_of_another_list_is_refused() {
        let refused = |filter: &Filter, text: &str| {
            Position::after(filter, Some(&Cursor::new(text))).is_err_and(|error| error.is_rejected())
        };
        for text in ["", "7", "x:abc", "9:abc", "1:é"] {
            assert!(refused(&Filter::new(), text), "{text}");
        }
        assert!(refused(&Filter::new().scope(Scope::new("b")), "1:ak"));
        assert!(!refused(&Filter::new().scope(Scope::new("a")), "1:ak"));
    }
}
