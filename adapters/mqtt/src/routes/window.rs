//! The number of unacknowledged messages at which a sender stops.

/// The window of Mosquitto and of most client libraries, unless MQTT 5 makes them use another.
pub(crate) const USUAL_WINDOW: usize = 20;

/// Assumes the [`USUAL_WINDOW`] for a sender until it has exceeded that.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct SenderWindow {
    is_larger: bool,
}

impl SenderWindow {
    /// Returns the window of a sender that has this many messages unacknowledged, if it is known.
    pub(crate) fn observe(&mut self, unacknowledged: usize) -> Option<usize> {
        self.is_larger |= unacknowledged > USUAL_WINDOW;
        (!self.is_larger).then_some(USUAL_WINDOW)
    }
}
