//! Defers Ctrl-C and SIGTERM, because a command that ends in the middle of a change leaves its key in flight.

use std::{io, process, sync::LazyLock, thread};

use tokio::{runtime, sync::watch};

use crate::output::print_error;

static IS_REQUESTED: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// From now on, the first signal only asks the command to stop, and the second one ends the process.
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
        process::exit(130);
    });
    Ok(())
}

pub(crate) fn is_requested() -> bool {
    *IS_REQUESTED.borrow()
}

pub(crate) async fn requested() {
    let _ = IS_REQUESTED.subscribe().wait_for(|is_requested| *is_requested).await;
}

#[cfg(unix)]
fn listen() -> io::Result<impl AsyncFnMut() -> Option<()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move || tokio::select! { signal = interrupt.recv() => signal, signal = terminate.recv() => signal })
}

#[cfg(windows)]
fn listen() -> io::Result<impl AsyncFnMut() -> Option<()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move || interrupt.recv().await)
}
