//! Raises the soft limit of open files before the first test starts.
//!
//! Concurrent tests with many sockets need more than the default, which is 256 on macOS and 1,024 on Linux.

const WANTED: u64 = 10_000;

ctor::declarative::ctor! {
    // The standard library may not be ready before `main`, and this function only makes system calls.
    #[ctor(unsafe)]
    fn raise_limit() {
        // The hard limit may be lower, and still enough for the selected tests.
        let _ = rlimit::increase_nofile_limit(WANTED);
    }
}
