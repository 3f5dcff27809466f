//! Fuzzes the properties of `tests/integrations/properties/connection.rs`.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../integrations/properties/connection.rs"]
mod connection;

fuzz_target!(|data: &[u8]| connection::holds(data));
