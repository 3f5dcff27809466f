//! Examples of the canonical form, and of documents that have none.

use std::{env, fs, path::PathBuf};

fn canonical(document: &[u8]) -> Option<String> {
    super::canonical(document).map(|bytes| String::from_utf8(bytes).unwrap())
}

#[track_caller]
fn check(document: &str, expected: Option<&str>) {
    assert_eq!(canonical(document.as_bytes()).as_deref(), expected, "{document}");
}

#[test]
fn whitespace_is_left_out_and_members_are_sorted_by_utf_16_code_units() {
    check(" { \"b\" : [ 1 , { } , [\t] ] ,\r\n \"a\" : null }\n", Some(r#"{"a":null,"b":[1,{},[]]}"#));
    check(r#"{"a":1,"":2,"aa":3,"a!":4,"a#":5}"#, Some(r##"{"":2,"a":1,"a!":4,"a#":5,"aa":3}"##));
    check(r#"{"b":1,"\"":2,"\\":3,"!":4,"\u0000":5}"#, Some(r#"{"\u0000":5,"!":4,"\"":2,"\\":3,"b":1}"#));
    // U+1F600 is D83D DE00 in UTF-16 and so comes before U+FB33, though its code point is higher.
    check(
        r#"{"\ufb33":1,"\ud83d\ude00":2,"\u20ac":3,"\r":4}"#,
        Some("{\"\\r\":4,\"€\":3,\"\u{1f600}\":2,\"\u{fb33}\":1}"),
    );
}

#[test]
fn strings_have_one_form() {
    check(r#""\u0041\u00e9\u20AC\/\u0022\u005c""#, Some(r#""Aé€/\"\\""#));
    check(r#""\u0008\u0009\u000a\u000c\u000d\u000B\u001F\u007f""#, Some("\"\\b\\t\\n\\f\\r\\u000b\\u001f\u{7f}\""));
}

#[test]
fn a_member_name_that_is_there_twice_is_refused() {
    check(r#"{"b":0,"a":1,"c":2,"\u0061":1}"#, None);
    check(r#"[{"x":{"a":1,"b":2,"a":3}}]"#, None);
    check(r#"{"a":{"a":1},"b":{"a":1}}"#, Some(r#"{"a":{"a":1},"b":{"a":1}}"#));
}

#[test]
fn lone_surrogates_and_noncharacters_are_refused() {
    for text in r"\ud800 \udfff \ud83d\u0041 \ude00\ud83d \ufffe \uFFFF \ufdd0 \ufdef \ud83f\udffe".split(' ') {
        check(&format!("\"{text}\""), None);
        check(&format!("{{\"{text}\":1}}"), None);
    }
    check("\"\u{10ffff}\"", None);
    check("\"\u{fffd}\u{fdf0}\\uffef\"", Some("\"\u{fffd}\u{fdf0}\u{ffef}\""));
}

#[test]
fn what_is_no_json_is_refused() {
    let structures = r#"{ } [ [1 [1, [1,] [,1] {"a"} {"a":} {"a":1,} {,} {a:1} {1:1} nul True truefalse "a "\x""#;
    let numbers = "- +1 01 -01 1. .5 -.5 1e 1e+ 1.e1 0x1 1_0 1-2 NaN Infinity";
    let others = ["", " ", "[1 2]", "{\"a\" 1}", "{\"a\":1 \"b\":2}", "1 2", "{} x", "\"\t\"", "\u{feff}1", "\u{a0}1"];
    for text in structures.split(' ').chain(numbers.split(' ')).chain(others) {
        check(text, None);
    }
    assert_eq!(canonical(b"\"\xff\""), None);
}

#[test]
fn nesting_is_read_to_128_levels() {
    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    check(&nested(128), Some(&nested(128)));
    check(&nested(129), None);
    check(&format!("{}1{}", "{\"a\":".repeat(129), "}".repeat(129)), None);
    check(&"[".repeat(1_000_000), None);
}

#[test]
fn numbers_are_written_as_ecmascript_does() {
    let zeros = "0".repeat(100_000);
    for (sent, expected) in [
        ("-0.0e-7", "0"),
        ("0e99999999999999999999", "0"),
        ("10.50", "10.5"),
        ("1E2", "100"),
        ("1000e-1", "100"),
        ("0.000001", "0.000001"),
        ("0.0000001", "1e-7"),
        ("1e20", "100000000000000000000"),
        ("1000000000000000000000", "1e+21"),
        ("9007199254740992", "9007199254740992"),
        ("5e-324", "5e-324"),
        (&format!("1{zeros}e-100000"), "1"),
        (&format!("0.{zeros}1e100001"), "1"),
    ] {
        check(sent, Some(expected));
    }
}

#[test]
fn a_number_that_a_double_does_not_hold_exactly_is_refused() {
    // Of two shortest forms of a double, only that of ECMAScript is canonical: the last one here is the other.
    let near = "0.1000000000000000055511151231257827021181583404541015625 333333333.33333329 34230274051075.063";
    let large = "9007199254740993 123456789012345678901 1.7976931348623158e308 1e400 -1e400 1e99999999999999999999";
    let small = "1e-400 4e-324 1e-99999999999999999999";
    for sent in [near, large, small].into_iter().flat_map(|numbers| numbers.split(' ')) {
        check(sent, None);
    }
    check(&format!("1.{}1", "0".repeat(100_000)), None);
}

#[test]
#[ignore = "needs the vectors of RFC 8785 in $TOWER_IDEMPOTENCY_VECTORS/jcs"]
fn public_vectors_have_their_canonical_form() {
    // The one number in these documents that no double holds exactly, and the double that is meant.
    const INEXACT: (&str, &str) = ("333333333.33333329", "333333333.3333333");
    let vectors = env::var_os("TOWER_IDEMPOTENCY_VECTORS").expect("TOWER_IDEMPOTENCY_VECTORS names a folder");
    let folder = PathBuf::from(vectors).join("jcs");
    assert!(folder.is_dir(), "there is no folder {}", folder.display());
    let mut checked = 0;
    for input in fs::read_dir(folder.join("input")).unwrap() {
        let input = input.unwrap().path();
        let output = fs::read_to_string(folder.join("output").join(input.file_name().unwrap())).unwrap();
        let document = fs::read_to_string(&input).unwrap();
        let output = output.trim_end_matches('\n');
        if document.contains(INEXACT.0) {
            check(&document, None);
        }
        check(&document.replace(INEXACT.0, INEXACT.1), Some(output));
        check(output, Some(output));
        checked += 1;
    }
    assert!(checked >= 6, "only {checked} documents were checked");
}

// That all spellings of a document agree, and no two documents, is a property in `tests/integrations/properties`.
#[test]
fn every_finite_double_in_any_notation_agrees_with_itself() {
    let canonical = |text: &str| canonical(text.as_bytes());
    // All exponents, each with many mantissas: steps of an odd number meet each pattern of bits once.
    let bits = (0..10_000_u64).map(|step| step.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let subnormal = (0..1_000_u64).map(|step| step.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 12);
    for double in bits.chain(subnormal).map(f64::from_bits).filter(|double| double.is_finite()) {
        let shortest = ryu_js::Buffer::new().format_finite(double).to_owned();
        assert_eq!(canonical(&shortest).as_ref(), Some(&shortest));
        assert_eq!(shortest.parse(), Ok(double));
        // Of two shortest forms, Rust may take the one that ECMAScript does not; then the raw bytes decide.
        if let Some(plain) = canonical(&double.to_string()) {
            assert_eq!(plain, shortest);
            assert_eq!(canonical(&format!("{double:e}").to_uppercase()), Some(shortest));
        }
    }
}
