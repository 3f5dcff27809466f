//! Parses `Content-Type` (RFC 9110, section 8.3), which says how to read a request's body.
//!
//! The layer stores a hash of each request, and rejects a retry whose hash differs. A retry may spell its type
//! differently, as `Application/JSON; charset="UTF-8"` for `application/json`, so the type is normalized first.
//!
//! The parser is strict, and returns `None` for a header that is malformed or repeated. The raw bytes are then hashed,
//! so that two different requests are never treated as equal. Changing what the parser accepts therefore changes stored
//! hashes, and can reject retries after an upgrade.

use std::borrow::Cow;

use http::{HeaderMap, HeaderValue, header};

const JSON: &str = "application/json";
pub(super) const URL_ENCODED: &str = "application/x-www-form-urlencoded";
pub(super) const FORM_DATA: &str = "multipart/form-data";

/// The characters of optional whitespace in a header (RFC 9110, section 5.6.3).
const WHITESPACE: [char; 2] = [' ', '\t'];

/// The longest boundary that RFC 2046 allows.
const MAX_BOUNDARY_LEN: usize = 70;

/// A `Content-Type` in a normal form, which is the same for all spellings of one type.
pub(super) struct MediaType<'a> {
    /// The type and the subtype in lower case, such as `application/json`.
    pub(super) essence: Cow<'a, str>,
    /// The name and the value of each parameter except `charset=utf-8`, sorted by name.
    pub(super) parameters: Vec<(String, String)>,
}

impl<'a> MediaType<'a> {
    /// Parses a request's `Content-Type`. Returns `None` if the header is absent or malformed, or repeats a parameter.
    pub(super) fn of(headers: &'a HeaderMap) -> Option<Self> {
        let line = content_type(headers)?;
        if let Some(essence) = common_essence(line.as_bytes()) {
            return Some(Self { essence: Cow::Borrowed(essence), parameters: Vec::new() });
        }

        let line = line.to_str().ok()?;
        let mut essence = Cow::Borrowed(parse_essence(line)?);
        if essence.bytes().any(|byte| byte.is_ascii_uppercase()) {
            essence.to_mut().make_ascii_lowercase();
        }

        let mut parameters: Vec<_> = parse_parameters(line)?.into_iter().map(Parameter::normalize).collect();
        parameters.sort_unstable();
        let has_repeated_name = parameters.windows(2).any(|pair| pair[0].0 == pair[1].0);
        if has_repeated_name {
            return None;
        }
        parameters.retain(|(name, value)| !(name == "charset" && value == "utf-8"));
        Some(Self { essence, parameters })
    }

    /// Returns whether this is a JSON type that declares no other charset than UTF-8.
    pub(super) fn is_json_in_utf8(&self) -> bool {
        is_json_essence(&self.essence) && self.parameters.iter().all(|(name, _)| name != "charset")
    }
}

/// Returns the `type/subtype` of a `Content-Type` that is one of the few that most requests have.
///
/// This is only a shortcut, so it has to give the same result as the parser.
fn common_essence(line: &[u8]) -> Option<&'static str> {
    [JSON, URL_ENCODED].into_iter().find(|essence| {
        let parameters = line.strip_prefix(essence.as_bytes());
        matches!(
            parameters,
            Some(b"" | b"; charset=utf-8" | b"; charset=UTF-8" | b";charset=utf-8" | b";charset=UTF-8")
        )
    })
}

/// Returns whether a body is declared as `application/json` or `*/*+json`, with any parameters.
pub(crate) fn is_json(headers: &HeaderMap) -> bool {
    content_type_text(headers).and_then(parse_essence).is_some_and(is_json_essence)
}

fn is_json_essence(essence: &str) -> bool {
    let suffix_start = essence.len().saturating_sub("+json".len());
    essence.eq_ignore_ascii_case(JSON) || essence[suffix_start..].eq_ignore_ascii_case("+json")
}

/// The boundary of a `multipart/*` type, and the text of the header around it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Boundary<'a> {
    /// Everything before the name of the parameter.
    pub(super) before: &'a str,
    /// The boundary without quotes and escapes.
    pub(super) value: String,
    /// Everything after the value of the parameter.
    pub(super) after: &'a str,
}

impl<'a> Boundary<'a> {
    /// Returns the boundary of a request whose type is `multipart/*`, if it has exactly one and that one is valid.
    pub(super) fn of(headers: &'a HeaderMap) -> Option<Self> {
        let line = content_type_text(headers)?;
        let (main_type, _) = parse_essence(line)?.split_once('/')?;
        if !main_type.eq_ignore_ascii_case("multipart") {
            return None;
        }

        let boundaries = parse_parameters(line)?.into_iter().filter(|parameter| parameter.is_named("boundary"));
        let Parameter { before, value, after, .. } = exactly_one(boundaries)?;
        is_valid_boundary(&value).then_some(Self { before, value, after })
    }
}

/// Returns whether a boundary follows RFC 2046, section 5.1.1.
fn is_valid_boundary(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"'()+_,-./:=? ".contains(&byte);
    (1..=MAX_BOUNDARY_LEN).contains(&text.len()) && text.bytes().all(is_allowed) && !text.ends_with(' ')
}

/// Returns `Content-Type` if the header has exactly one line.
fn content_type(headers: &HeaderMap) -> Option<&HeaderValue> {
    exactly_one(headers.get_all(header::CONTENT_TYPE).iter())
}

/// Returns `Content-Type` if the header has exactly one line, and that line is ASCII.
fn content_type_text(headers: &HeaderMap) -> Option<&str> {
    content_type(headers)?.to_str().ok()
}

/// Returns the `type/subtype` at the start of a `Content-Type`, or `None` if it is malformed.
fn parse_essence(line: &str) -> Option<&str> {
    let line = line.trim_start_matches(WHITESPACE);
    let (main_type, rest) = split_token(line);
    let (subtype, rest) = split_token(rest.strip_prefix('/')?);
    if main_type.is_empty() || subtype.is_empty() {
        return None;
    }

    let parameters = rest.trim_start_matches(WHITESPACE);
    if !parameters.is_empty() && !parameters.starts_with(';') {
        return None;
    }
    Some(&line[..line.len() - rest.len()])
}

/// A `name=value` parameter of a header, and the text of the header around it.
pub(super) struct Parameter<'a> {
    /// Everything before the name.
    before: &'a str,
    pub(super) name: &'a str,
    /// The value without quotes and escapes.
    pub(super) value: String,
    /// Everything after the value.
    after: &'a str,
}

impl Parameter<'_> {
    /// Returns whether the parameter has this name, in any case.
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    /// Returns the name and the value, in lower case wherever the case has no meaning.
    fn normalize(self) -> (String, String) {
        let name = self.name.to_ascii_lowercase();
        let mut value = self.value;
        if name == "charset" {
            value.make_ascii_lowercase();
        }
        (name, value)
    }
}

/// Parses the parameters of a `Content-Type` or a `Content-Disposition`. Returns `None` if one is malformed.
pub(super) fn parse_parameters(line: &str) -> Option<Vec<Parameter<'_>>> {
    let mut parameters = Vec::new();
    let first_semicolon = line.find(';').unwrap_or(line.len());
    let mut rest = &line[first_semicolon..];

    while let Some(after_semicolon) = rest.trim_start_matches(WHITESPACE).strip_prefix(';') {
        let text = after_semicolon.trim_start_matches(WHITESPACE);
        let (name, after_name) = split_token(text);
        // The grammar allows a semicolon without a parameter.
        if name.is_empty() {
            rest = text;
            continue;
        }

        let (value, after) = split_value(after_name.strip_prefix('=')?)?;
        let before = &line[..line.len() - text.len()];
        parameters.push(Parameter { before, name, value, after });
        rest = after;
    }

    let is_at_end = rest.trim_start_matches(WHITESPACE).is_empty();
    is_at_end.then_some(parameters)
}

/// Splits a text into the parameter value at its start, which is a quoted string or a token, and the rest.
fn split_value(text: &str) -> Option<(String, &str)> {
    if let Some(after_quote) = text.strip_prefix('"') {
        return split_quoted(after_quote);
    }
    let (token, rest) = split_token(text);
    if token.is_empty() {
        return None;
    }
    Some((token.to_owned(), rest))
}

/// Splits a text into the longest token (RFC 9110, section 5.6.2) at its start, which may be empty, and the rest.
fn split_token(text: &str) -> (&str, &str) {
    let is_token_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let token_len = text.bytes().take_while(is_token_byte).count();
    text.split_at(token_len)
}

/// Splits the text after an opening quote into the unescaped string (RFC 9110, section 5.6.4), and the rest after the
/// closing quote.
fn split_quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next()?),
            other => value.push(other),
        }
    }
}

/// Returns the only item of an iterator, or `None` if it has none or several.
pub(super) fn exactly_one<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn headers(lines: &[&str]) -> HeaderMap {
        lines.iter().map(|line| (header::CONTENT_TYPE, HeaderValue::from_str(line).unwrap())).collect()
    }

    #[test]
    fn json_is_known_by_its_type_or_suffix() {
        for yes in ["Application/JSON", "application/json ;x", "application/vnd.api+json", "model/gltf+JSON; v=2"] {
            assert!(is_json(&headers(&[yes])), "{yes}");
        }
        let others = "json text/json application/jsonp application/json-seq text/+json5 /+json".split(' ');
        for no in others.chain(["", "a b/c+json"]) {
            assert!(!is_json(&headers(&[no])), "{no}");
        }
        assert!(!is_json(&headers(&[])));
        assert!(!is_json(&headers(&["application/json", "application/json"])));
    }

    #[test]
    fn a_usual_type_is_read_as_the_parser_reads_it() {
        let read = |line: &str| MediaType::of(&headers(&[line])).map(|it| (it.essence.into_owned(), it.parameters));
        let ends =
            "|; charset=utf-8|; charset=UTF-8|;charset=utf-8|;charset=UTF-8|;charset=utf-16|;|p|;charset=utf-8;a=b";
        for essence in ["application/json", "application/x-www-form-urlencoded"] {
            for end in ends.split('|') {
                // A line that begins with a space is always parsed.
                assert_eq!(read(&format!("{essence}{end}")), read(&format!(" {essence}{end}")), "{essence}{end}");
            }
        }
    }

    #[test]
    fn the_boundary_is_found_quoted_or_not_among_other_parameters() {
        // The boundary stands between two bars.
        for (line, value) in [
            ("multipart/form-data; |boundary=abc|", "abc"),
            ("Multipart/Mixed;|BOUNDARY=\"a b\"|; x=y", "a b"),
            (r#"multipart/related; type="a;boundary=no" ; |boundary="a\:b"|"#, "a:b"),
            ("multipart/form-data; ; |boundary=abc|;", "abc"),
        ] {
            let [before, _, after] = line.split('|').collect::<Vec<_>>().try_into().unwrap();
            let expected = Boundary { before, value: value.to_owned(), after };
            assert_eq!(Boundary::of(&headers(&[&line.replace('|', "")])), Some(expected), "{line}");
        }
    }

    #[test]
    fn a_boundary_that_is_not_well_formed_is_none() {
        let too_long = format!("={}", "a".repeat(71));
        let values = ["", "=", "=\"\"", "=\"a", "=\"a \"", "=\"a\\", "=\"a@b\"", "=a/b", " =a", "=a x", &too_long];
        let lines = values.map(|value| format!("multipart/mixed; boundary{value}"));
        let twice = ["multipart/mixed; boundary=a; boundary=a", "multipart/mixed, multipart/mixed; boundary=a"];
        let others = ["multipart/mixed", "text/plain; boundary=a", "multipart/mixed; x=; boundary=a"];
        for line in lines.iter().map(String::as_str).chain(twice).chain(others) {
            assert_eq!(Boundary::of(&headers(&[line])), None, "{line}");
        }
    }
}
