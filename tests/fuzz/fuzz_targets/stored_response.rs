//! Fuzzes the properties of `tests/integrations/properties/stored_response.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../integrations/properties/stored_response.rs"]
mod stored_response;

fuzz_target!(|data: &[u8]| stored_response::holds(data));
