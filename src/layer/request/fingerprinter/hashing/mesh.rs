//! Reads `X-Forwarded-Client-Cert`, in which each proxy of a service mesh describes the certificate of its client.

/// Returns a line without what may differ between two tries of one caller. A line that has nothing of that kind stays
/// as it is.
///
/// `By` names the proxy itself. The pods of a workload share a SPIFFE ID, but each has its own short-lived certificate.
/// Without such an ID, the certificate or its hash may be all that tells two callers apart.
pub(super) fn callers_in(line: &[u8]) -> Vec<u8> {
    let mut callers = Vec::with_capacity(line.len() + 1);
    for element in split_outside_quotes(line, b',') {
        let is_workload = split_outside_quotes(element, b';').any(is_spiffe_id);
        let is_ignored = |pair| has_key(pair, "By") || is_workload && is_certificate(pair);
        for (at, pair) in split_outside_quotes(element, b';').filter(|pair| !is_ignored(pair)).enumerate() {
            callers.extend((at > 0).then_some(b';'));
            callers.extend_from_slice(pair);
        }
        callers.push(b',');
    }
    callers.pop();
    callers
}

fn is_certificate(pair: &[u8]) -> bool {
    ["Hash", "Cert", "Chain"].into_iter().any(|key| has_key(pair, key))
}

fn is_spiffe_id(pair: &[u8]) -> bool {
    value_of(pair, "URI").is_some_and(|uri| uri.strip_prefix(b"\"").unwrap_or(uri).starts_with(b"spiffe://"))
}

fn has_key(pair: &[u8], key: &str) -> bool {
    value_of(pair, key).is_some()
}

fn value_of<'a>(pair: &'a [u8], key: &str) -> Option<&'a [u8]> {
    let (found, rest) = pair.trim_ascii_start().split_at_checked(key.len())?;
    rest.strip_prefix(b"=").filter(|_| found.eq_ignore_ascii_case(key.as_bytes()))
}

/// A subject is quoted because it may contain separators, and a backslash escapes a quote within it.
fn split_outside_quotes(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    text.split(move |byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
        *byte == separator && !is_quoted
    })
}
