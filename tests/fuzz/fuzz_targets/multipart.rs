//! Fuzzes a property of `tests/integrations/properties/fingerprints.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[allow(dead_code, reason = "another target has the rest")]
#[path = "../../integrations/properties/fingerprints.rs"]
mod fingerprints;

fuzz_target!(|data: &[u8]| fingerprints::multipart(data));
