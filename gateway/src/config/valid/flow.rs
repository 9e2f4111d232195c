//! Checked keys of a `[[route]]` that say in which order, how fast and how often its messages go. `[gateway.md 2.2, 9]`

use weida_bridge::Template;
pub use weida_bridge::engine::{
    BreakerSettings as Breaker, DedupSettings as Dedup, Ordering, Rate as RouteRate,
};

/// Order, pace, breaker, ids; without keys in the file nothing of it is there.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Flow {
    /// Which messages wait for each other.
    pub ordering: Ordering,
    /// Builds the ordering key of a message. The default key is its topic.
    pub key: Option<Template>,
    /// How fast they go.
    pub rate: Option<RouteRate>,
    /// When the destination is left alone.
    pub breaker: Option<Breaker>,
    /// Which messages are known already.
    pub dedup: Option<Dedup>,
}
