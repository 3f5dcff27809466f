//! Defers Ctrl-C and SIGTERM, because a command that ends in the middle of a change leaves its key in flight.
//!
//! A command calls [`defer`] just before it takes over its first key. `apply` then waits for [`requested`] between two
//! keys, and `main` checks [`is_requested`] after the command has finished.

use std::{io, process, sync::LazyLock, thread};

use tokio::{runtime, sync::watch};

use crate::{failure::EXIT_INTERRUPTED, output::print_error};

/// Whether a signal has asked the command to stop.
static IS_REQUESTED: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// Installs signal handlers, so that the first signal only asks the command to stop, and the second ends the process.
///
/// The signals have their own thread, because the main thread blocks while nobody reads its output.
pub(crate) fn defer() -> io::Result<()> {
    let mut next_signal = listen()?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;

    thread::spawn(move || {
        runtime.block_on(next_signal());
        IS_REQUESTED.send_replace(true);
        print_error("stopping after the current key; interrupt again to stop at once");

        runtime.block_on(next_signal());
        process::exit(EXIT_INTERRUPTED.into());
    });
    Ok(())
}

/// Returns whether a signal has asked the command to stop.
pub(crate) fn is_requested() -> bool {
    *IS_REQUESTED.borrow()
}

/// Waits until a signal asks the command to stop.
pub(crate) async fn requested() {
    let _ = IS_REQUESTED.subscribe().wait_for(|is_requested| *is_requested).await;
}

/// Registers for SIGINT and SIGTERM, and returns a function that waits for the next of these signals.
#[cfg(unix)]
fn listen() -> io::Result<impl AsyncFnMut() -> Option<()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move || {
        tokio::select! {
            signal = interrupt.recv() => signal,
            signal = terminate.recv() => signal,
        }
    })
}

/// Registers for Ctrl-C, and returns a function that waits for the next Ctrl-C.
#[cfg(windows)]
fn listen() -> io::Result<impl AsyncFnMut() -> Option<()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move || interrupt.recv().await)
}
