//! Per-filter options that a dish sends with SUBSCRIBE. See
//! `docs/internals/wire-protocol.md#segments`.

use std::time::Duration;

use weida_protocol::SubscriptionHeader;

/// The options of one filter, or the combined options of several. Radios use the age and the
/// layer, and queues use the tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FilterOptions {
    /// Maximum age of a segment.
    pub(crate) max_age: Option<Duration>,
    /// Highest layer to send, or `None` for all layers.
    pub(crate) max_layer: Option<u8>,
    /// The number that a queue repeats in its deliveries.
    pub(crate) tag: Option<u64>,
}

impl FilterOptions {
    pub(crate) fn from_header(header: &SubscriptionHeader<'_>) -> Self {
        Self {
            max_age: header.max_age_ms.map(Duration::from_millis),
            max_layer: header.max_layer,
            tag: header.tag,
        }
    }

    /// Builds the SUBSCRIBE header for `filter` at `path` with these options.
    pub(crate) fn header<'a>(&self, path: &'a str, filter: &'a str) -> SubscriptionHeader<'a> {
        SubscriptionHeader {
            max_age_ms: self.max_age.map(ceil_millis),
            max_layer: self.max_layer,
            ..SubscriptionHeader::new(path, filter)
        }
    }

    /// Combines the options of two filters that match the same topic: the shorter age and the
    /// higher layer.
    pub(crate) fn merge(self, other: Self) -> Self {
        let ages = [self.max_age, other.max_age];
        Self {
            max_age: ages.into_iter().flatten().min(),
            max_layer: self.max_layer.zip(other.max_layer).map(|(a, b)| a.max(b)),
            tag: None,
        }
    }
}

/// Converts `duration` to milliseconds, rounding up so that a short duration does not become zero.
fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_takes_the_shorter_age_and_the_higher_layer() {
        let options = |max_age: Option<u64>, max_layer| FilterOptions {
            max_age: max_age.map(Duration::from_millis),
            max_layer,
            tag: None,
        };
        let unrestricted = FilterOptions::default();
        for (a, b, merged) in [
            (unrestricted, unrestricted, unrestricted),
            (
                options(Some(5), Some(2)),
                unrestricted,
                options(Some(5), None),
            ),
            (
                options(Some(5), Some(2)),
                options(Some(9), Some(1)),
                options(Some(5), Some(2)),
            ),
            (
                options(None, Some(0)),
                options(Some(0), Some(15)),
                options(Some(0), Some(15)),
            ),
        ] {
            assert_eq!((a.merge(b), b.merge(a)), (merged, merged));
        }
    }
}
