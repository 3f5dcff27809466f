//! Runs the examples that assert their own results and then exit.

use std::process::Command;

#[test]
fn the_examples_for_tonic_and_for_a_store_of_your_own_hold() {
    for program in [env!("CARGO_BIN_EXE_grpc"), env!("CARGO_BIN_EXE_custom_store")] {
        let output = Command::new(program).output().unwrap();
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    }
}
