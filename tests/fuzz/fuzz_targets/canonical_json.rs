//! Fuzzes the properties of JSON in `tests/integrations/properties/fingerprints.rs` and `stored_json.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[allow(dead_code, reason = "another target has the rest")]
#[path = "../../integrations/properties/fingerprints.rs"]
mod fingerprints;
#[path = "../../integrations/properties/json_oracle.rs"]
mod json_oracle;
#[path = "../../integrations/properties/stored_json.rs"]
mod stored_json;

fuzz_target!(|data: &[u8]| {
    fingerprints::json(data);
    stored_json::holds(data);
});
