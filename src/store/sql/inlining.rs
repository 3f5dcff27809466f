//! Decides whether the parameter of a statement may be written into the statement's text, to save a round trip.
//!
//! The transaction of `Attempt::commit` ends with a [`ReceiptStatement`], which inserts a row that proves the commit.
//! That insert and the commit itself fit into one message to the server, but such a message cannot have bound
//! parameters. So the PostgreSQL and MySQL stores put the insert's only parameter into the text as a string literal, if
//! that is safe and cheap. Otherwise they bind it as usual.

use crate::store::ReceiptStatement;

impl ReceiptStatement {
    /// The longest parameter that is inlined. Parsing a longer one as text costs more than the round trip that binds
    /// it.
    const MAX_INLINE_BYTES: usize = 8 << 10;

    /// Returns the SQL before and after the placeholder, or `None` if the parameter has to be bound.
    ///
    /// `placeholder_length` is the length in bytes of the database's placeholder, such as 1 for `?`.
    pub(crate) fn around_parameter(&self, placeholder_length: usize) -> Option<(&str, &str)> {
        let (placeholder_start, original_length) = self.settings?.placeholder?;

        // The position was saved when the statement was built. A store that wraps this one may have edited the SQL
        // since then, which shows as a different length. The position may then be wrong.
        if self.sql.len() != original_length {
            return None;
        }
        if self.parameter.len() > Self::MAX_INLINE_BYTES || self.parameter_needs_escaping() {
            return None;
        }
        // sqlx logs the text of statements, and the parameter contains an idempotency key and the application's data.
        // So the parameter may be in the text only if that log can be silenced.
        if !super::logging::can_mute() {
            return None;
        }

        let before = self.sql.get(..placeholder_start)?;
        let after = self.sql.get(placeholder_start + placeholder_length..)?;
        Some((before, after))
    }

    /// Returns whether the parameter has a character that is not known to be safe in a string literal.
    fn parameter_needs_escaping(&self) -> bool {
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"[]\",-".contains(&byte);
        !self.parameter.bytes().all(is_safe)
    }
}
