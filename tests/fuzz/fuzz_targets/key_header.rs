//! Fuzzes the properties of `tests/integrations/properties/key_header.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../integrations/properties/key_header.rs"]
mod key_header;

fuzz_target!(|data: &[u8]| key_header::holds(data));
