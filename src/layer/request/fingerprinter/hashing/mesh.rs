//! Reads `X-Forwarded-Client-Cert`, in which each proxy of a service mesh describes the certificate of its client.
//!
//! The header identifies the caller, so it goes into the stored hash that a retry has to match. But a retry may come
//! from another pod of the same service, and pass through another proxy. So only the parts that stay the same are kept:
//!
//! ```text
//! By=spiffe://proxy;Hash=ab12;URI=spiffe://caller   becomes   URI=spiffe://caller
//! By=spiffe://proxy;Hash=ab12                       becomes   Hash=ab12
//! ```
//!
//! A line has one *element* for each proxy, separated by commas. An element consists of `key=value` *pairs*, separated
//! by semicolons. A SPIFFE ID is a `spiffe://` URI that names a service.
//!
//! Changing these rules changes stored hashes, and so rejects retries after an upgrade. That needs a new `Format`.

/// Returns a line without the pairs that may differ between two tries of one caller. All other bytes stay as they are.
pub(super) fn callers_in(line: &[u8]) -> Vec<u8> {
    let mut callers = Vec::with_capacity(line.len());
    for (index, element) in split_outside_quotes(line, b',').enumerate() {
        if index > 0 {
            callers.push(b',');
        }
        append_caller(&mut callers, element);
    }
    callers
}

/// Appends the pairs of one element that identify the caller.
fn append_caller(callers: &mut Vec<u8>, element: &[u8]) {
    let has_spiffe_id = split_outside_quotes(element, b';').any(is_spiffe_id);

    let mut is_first_pair = true;
    for pair in split_outside_quotes(element, b';') {
        // `By` names the proxy itself.
        if has_key(pair, "By") {
            continue;
        }
        // The pods of a workload share a SPIFFE ID, but each has its own short-lived certificate. Without such an ID,
        // the certificate or its hash may be all that tells two callers apart.
        if has_spiffe_id && is_certificate(pair) {
            continue;
        }

        if !is_first_pair {
            callers.push(b';');
        }
        callers.extend_from_slice(pair);
        is_first_pair = false;
    }
}

fn is_spiffe_id(pair: &[u8]) -> bool {
    let Some(uri) = value_for_key(pair, "URI") else { return false };
    let unquoted = uri.strip_prefix(b"\"").unwrap_or(uri);
    unquoted.starts_with(b"spiffe://")
}

fn is_certificate(pair: &[u8]) -> bool {
    has_key(pair, "Hash") || has_key(pair, "Cert") || has_key(pair, "Chain")
}

fn has_key(pair: &[u8], key: &str) -> bool {
    value_for_key(pair, key).is_some()
}

/// Returns the value of a pair if it has this key, in any case.
fn value_for_key<'a>(pair: &'a [u8], key: &str) -> Option<&'a [u8]> {
    let (start, rest) = pair.trim_ascii_start().split_at_checked(key.len())?;
    if !start.eq_ignore_ascii_case(key.as_bytes()) {
        return None;
    }
    rest.strip_prefix(b"=")
}

/// Splits a text at each separator that is not within double quotes.
///
/// A certificate's subject is quoted because it may contain separators, and a backslash escapes a quote within it.
fn split_outside_quotes(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    text.split(move |&byte| {
        if is_escaped {
            is_escaped = false;
        } else if byte == b'"' {
            is_quoted = !is_quoted;
        } else if byte == b'\\' && is_quoted {
            is_escaped = true;
        }
        byte == separator && !is_quoted
    })
}
