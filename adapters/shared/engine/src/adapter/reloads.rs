//! Tells components that an operator has run a reload, even one that changes nothing.

use tokio::sync::watch;

/// The reloads that an operator has requested, and that were not rejected. It is a
/// [shared value](super::ComponentContext::shared).
#[derive(Debug, Default)]
pub struct Reloads(watch::Sender<()>);

impl Reloads {
    /// Records a reload.
    pub fn record(&self) {
        self.0.send_replace(());
    }

    /// Returns a receiver that changes with each later reload.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }
}
