//! Runs each property briefly on random bytes. The fuzz targets include the same files for longer runs.

use std::fs;

use proptest::{
    collection::vec,
    prelude::{Just, Strategy, any, prop_oneof, proptest},
    sample::select,
    test_runner::{Config, RngSeed},
};
use support::{root, rounds};

use super::{connection, fingerprints, key_header, semantic, stored_json, stored_response};

fn config() -> Config {
    Config { cases: rounds(2000) as u32, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() }
}

/// Bytes of any kind, and such that are made of the pieces that matter to a parser.
fn bytes(pieces: &[&'static [u8]], most: usize) -> impl Strategy<Value = Vec<u8>> + use<> {
    let piece = prop_oneof![
        8 => select(pieces.to_vec()).prop_map(<[u8]>::to_vec),
        1 => vec(any::<u8>(), 0..6),
        1 => Just(Vec::new()),
    ];
    prop_oneof![9 => vec(piece, 0..most).prop_map(|pieces| pieces.concat()), 1 => vec(any::<u8>(), 0..200)]
}

/// Bytes made of words, and of what stands between them in one format or another.
fn text(words: &'static str, most: usize) -> impl Strategy<Value = Vec<u8>> {
    let between = [" ", "\t", "\r", "\n", "\r\n", "\r\n\r\n", "\0", "\x7f", "é"];
    let pieces: Vec<_> = words.split_whitespace().chain(between).map(str::as_bytes).chain([&b"\xe9"[..]]).collect();
    bytes(&pieces, most)
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_key_header_is_read_as_rfc_9651_says_or_refused(data in text(key_header::PIECES, 12)) {
        key_header::holds(&data);
    }

    #[test]
    fn a_stored_response_is_read_back_or_refused(data in bytes(stored_response::PIECES, 20)) {
        stored_response::holds(&data);
    }

    #[test]
    fn json_bodies_have_one_fingerprint_if_they_mean_the_same(data in text(fingerprints::JSON_PIECES, 40)) {
        fingerprints::json(&data);
    }

    #[test]
    fn json_bodies_keep_the_fingerprints_of_earlier_releases(
        data in prop_oneof![text(fingerprints::JSON_PIECES, 40), vec(any::<u8>(), 0..400)],
    ) {
        stored_json::holds(&data);
    }

    #[test]
    fn multipart_bodies_have_one_fingerprint_if_their_parts_are_the_same(data in text(fingerprints::MULTIPART_PIECES, 30)) {
        fingerprints::multipart(&data);
    }
}

proptest! {
    #![proptest_config(Config { cases: rounds(500) as u32, ..config() })]

    #[test]
    fn whatever_a_connection_carries_a_key_runs_once_and_responses_are_well_formed(data in bytes(connection::PIECES, 25)) {
        connection::holds(&data);
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn requests_have_one_semantic_fingerprint_only_if_they_mean_the_same(data in text(semantic::PIECES, 16)) {
        semantic::holds(&data);
    }
}

/// Random bytes seldom get as far as a parameter, so this tries every three pieces of one.
#[test]
fn parameters_after_a_key_are_read_as_rfc_9651_says() {
    let pieces =
        r#"; ;b = , " "a,b" \ \" a A * _ / - . 1 .123 123 123456789012 ? ?1 @ : :aG :aGk == %" %c3 %c3%bc %C3%BC ( é"#;
    let pieces: Vec<_> = pieces.split(' ').chain(["", " ", "\t"]).collect();
    for start in ["\"k\";", "\"k\";a="] {
        let mut lines = vec![start.to_owned()];
        for _ in 0..3 {
            lines = lines.iter().flat_map(|line| pieces.iter().map(move |piece| format!("{line}{piece}"))).collect();
        }
        lines.iter().for_each(|line| key_header::holds(line.as_bytes()));
    }
}

/// What a fuzzer found once, and where it starts from.
#[test]
fn the_seeds_of_the_fuzz_targets_hold() {
    let seeds = root().join("tests/fuzz/seeds");
    type Holds = fn(&[u8]);
    let targets: [(&str, Holds); 7] = [
        ("canonical_json", fingerprints::json),
        ("canonical_json", stored_json::holds),
        ("connection", connection::holds),
        ("key_header", key_header::holds),
        ("multipart", fingerprints::multipart),
        ("semantic", semantic::holds),
        ("stored_response", stored_response::holds),
    ];
    for (target, holds) in targets {
        let files = fs::read_dir(seeds.join(target)).unwrap();
        let held = files.map(|file| holds(&fs::read(file.unwrap().path()).unwrap())).count();
        assert!(held > 0, "{target} has no seeds");
    }
}
