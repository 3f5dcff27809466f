//! Fuzzes the properties of `tests/integrations/properties/semantic.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[allow(dead_code, reason = "another target has the rest")]
#[path = "../../integrations/properties/fingerprints.rs"]
mod fingerprints;
#[path = "../../integrations/properties/semantic.rs"]
mod semantic;

fuzz_target!(|data: &[u8]| semantic::holds(data));
