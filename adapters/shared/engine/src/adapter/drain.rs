//! The phases of a shutdown, for a component whose sources and sinks stop at different times.

use std::sync::OnceLock;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The progress of a shutdown, for the component of an adapter with an
/// [`END_KEY`](super::Adapter::END_KEY). Its sources stop before all other components, and its
/// sinks after them. It gets this value from [`Process::shared`](super::Process::shared).
#[derive(Debug, Default)]
pub struct DrainPhases {
    stop_sources: CancellationToken,
    abort_sources: CancellationToken,
    sources: TaskTracker,
    deadline: OnceLock<Instant>,
}

impl DrainPhases {
    /// Returns a token that is cancelled when sources must stop reading.
    #[must_use]
    pub fn sources_token(&self) -> CancellationToken {
        self.stop_sources.child_token()
    }

    /// Wraps a source's future, so that a shutdown waits for it before stopping the other
    /// components.
    pub fn track<F>(&self, source: F) -> impl Future<Output = ()> + use<F>
    where
        F: Future<Output = ()>,
    {
        let abort = self.abort_sources.clone();
        self.sources.track_future(async move {
            abort.run_until_cancelled(source).await;
        })
    }

    /// Returns the time by which the component must have stopped. `None` until the routes are
    /// closed.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    /// Signals the sources to stop reading, and returns a future that waits until they have ended.
    pub fn stop_sources(&self) -> impl Future<Output = ()> {
        self.stop_sources.cancel();
        self.sources.close();
        self.sources.wait()
    }

    /// Aborts the sources that are still running, and returns their number.
    pub fn abort_sources(&self) -> usize {
        let running = self.sources.len();
        self.abort_sources.cancel();
        running
    }

    /// Sets the [`deadline`](Self::deadline). Later calls have no effect.
    pub fn set_deadline(&self, deadline: Instant) {
        self.deadline.get_or_init(|| deadline);
    }
}
