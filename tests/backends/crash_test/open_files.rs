//! The crash test closes the files of the runtime that it starts for each try.

use std::fs;

use super::*;

#[test]
fn a_crash_test_leaves_no_file_open() {
    // The count covers the whole process, so the test repeats itself in a process without other tests.
    if support::process::passed_alone(&[]) {
        return;
    }
    let order: Handler = |world, attempt| {
        Box::pin(async move {
            for name in ["reserve", "charge", "invoice", "ship", "mail"] {
                attempt.step(name, async |key| world.charge(key).await).await?;
            }
            Ok(())
        })
    };
    let open_files = || fs::read_dir("/dev/fd").unwrap().count();
    // The first runtime opens a socket pair for signals, which Tokio keeps.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
    let before = open_files();
    let report = trial(order, [5, 0, 0]);
    assert!(report.is_safe(), "{report}");
    assert_eq!(open_files(), before);
}
