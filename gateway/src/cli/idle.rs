//! `idle`: keeps a container running without a gateway. The image has no `sleep`.

use std::io;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use super::{Exit, terminal};

pub(super) fn run() -> Exit {
    let runtime = Builder::new_current_thread().enable_io().build();
    match runtime.and_then(|runtime| runtime.block_on(wait_for_signal())) {
        Ok(()) => Exit::Success,
        Err(error) => terminal::fail(&error),
    }
}

/// The first process of a container gets only the signals that it handles.
async fn wait_for_signal() -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    terminal::note("idle: no gateway runs in this container");
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}
