//! Recognizes the texts that languages print for a missing value.
//!
//! A client that sends such a text as its key shares that key among all its requests. Its second equal order would get
//! the confirmation of the first, and would never be placed. So the layer and `Once` reject these keys.

const NIL_UUID: &[u8] = b"00000000-0000-0000-0000-000000000000";

/// Returns whether a whole key stands for a missing value. A text that a client may have chosen, such as `0`, does not.
pub(crate) fn is_placeholder(key: &[u8]) -> bool {
    match key.trim_ascii() {
        // JavaScript prints `[object Object]` or `[object Promise]` for a value that is not a string.
        [b'[', inner @ .., b']'] => strip_prefix_ignoring_case(inner, b"object ").is_some(),
        // Go's templates print `<no value>` for a missing field.
        [b'<', inner @ .., b'>'] if inner.eq_ignore_ascii_case(b"no value") => true,
        text => is_name_of_missing_value(strip_delimiters(text)),
    }
}

/// Removes one pair of brackets or quotes from around a text, as in `<nil>`, `(null)` or `"undefined"`.
fn strip_delimiters(text: &[u8]) -> &[u8] {
    match text {
        // Go prints `%!s(<nil>)` for a nil argument of a format.
        [b'%', b'!', _, b'(', b'<', inner @ .., b'>', b')']
        | [b'<', inner @ .., b'>']
        | [b'(', inner @ .., b')']
        | [b'{', inner @ .., b'}']
        | [b'"', inner @ .., b'"']
        | [b'\'', inner @ .., b'\''] => inner,
        _ => text,
    }
}

/// Returns whether a text is a language's word for a missing value, or a form of the nil UUID.
fn is_name_of_missing_value(text: &[u8]) -> bool {
    // This runs for each request, so the length selects the few candidates that are compared.
    match text.len() {
        3 => text.eq_ignore_ascii_case(b"nil") || text.eq_ignore_ascii_case(b"nan"),
        4 => text.eq_ignore_ascii_case(b"null") || text.eq_ignore_ascii_case(b"none"),
        9 => text.eq_ignore_ascii_case(b"undefined"),
        14 => text.eq_ignore_ascii_case(b"optional.empty"),
        // The nil UUID without hyphens, with hyphens, and as a URN.
        32 => text == [b'0'; 32],
        36 => text == NIL_UUID,
        45 => strip_prefix_ignoring_case(text, b"urn:uuid:") == Some(NIL_UUID),
        _ => false,
    }
}

fn strip_prefix_ignoring_case<'a>(text: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}
