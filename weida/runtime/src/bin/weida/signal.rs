//! Graceful shutdown on SIGINT and SIGTERM.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns a future that completes on SIGINT or SIGTERM. The handlers are installed immediately,
/// not on the first poll.
pub(crate) fn shutdown_signal() -> impl Future<Output = ()> {
    async fn received(signal: std::io::Result<Signal>) {
        match signal {
            Ok(mut signal) => drop(signal.recv().await),
            // Without a handler, the signal's default action terminates the process.
            Err(_) => std::future::pending().await,
        }
    }
    let interrupted = signal(SignalKind::interrupt());
    let terminated = signal(SignalKind::terminate());
    async {
        tokio::select! {
            () = received(interrupted) => {}
            () = received(terminated) => {}
        }
    }
}
