//! Recognizes the texts that languages print for a missing value.
//!
//! A client that sends such a text as its key shares that key among all its requests. Its second equal order would get
//! the confirmation of the first, and would never be placed.

const NIL_UUID: &[u8] = b"00000000-0000-0000-0000-000000000000";

/// Returns whether a whole key stands for a missing value. A text that a client may have chosen, such as `0`, does not.
pub(crate) fn is_placeholder(key: &[u8]) -> bool {
    let text = match key.trim_ascii() {
        // JavaScript prints `[object Object]` or `[object Promise]` for a value that is not a text.
        [b'[', inner @ .., b']'] if strip_prefix(inner, b"object ").is_some() => return true,
        [b'<', inner @ .., b'>'] if inner.eq_ignore_ascii_case(b"no value") => return true,
        // Go prints `%!s(<nil>)` for a missing argument of a format.
        [b'%', b'!', _, b'(', b'<', inner @ .., b'>', b')']
        | [b'<', inner @ .., b'>']
        | [b'(', inner @ .., b')']
        | [b'{', inner @ .., b'}']
        | [b'"', inner @ .., b'"']
        | [b'\'', inner @ .., b'\''] => inner,
        text => text,
    };
    let is = |word: &[u8]| text.eq_ignore_ascii_case(word);
    // Each request asks, so the length selects the candidates.
    match text.len() {
        3 => is(b"nil") || is(b"nan"),
        4 => is(b"null") || is(b"none"),
        9 => is(b"undefined"),
        14 => is(b"optional.empty"),
        32 => text == [b'0'; 32],
        36 => text == NIL_UUID,
        45 => strip_prefix(text, b"urn:uuid:") == Some(NIL_UUID),
        _ => false,
    }
}

fn strip_prefix<'a>(text: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    text.split_at_checked(prefix.len()).filter(|(start, _)| start.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest)
}
