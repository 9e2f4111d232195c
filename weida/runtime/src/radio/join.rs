//! Join options of a dish. See `docs/internals/wire-protocol.md#segments`.

use std::time::Duration;

use weida_core::{Error, Result};

use crate::pubsub::FilterOptions;

/// Options for joining a filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JoinTerms {
    /// Maximum age of a segment. The radio resets a copy that is still unfinished or unacknowledged
    /// this long after its segment opened. If several filters match, the smallest value applies.
    pub max_age: Option<Duration>,
    /// Highest layer to receive, from 0 to 15, or `None` for all. Higher layers are not sent and do
    /// not count as drops. If several filters match, the highest value applies.
    pub max_layer: Option<u8>,
}

impl JoinTerms {
    /// Sets the maximum age of a segment. It is rounded up to whole milliseconds.
    #[must_use]
    pub fn with_max_age(mut self, max_age: Duration) -> Self {
        self.max_age = Some(max_age);
        self
    }

    /// Sets the highest layer to receive.
    #[must_use]
    pub fn with_max_layer(mut self, max_layer: u8) -> Self {
        self.max_layer = Some(max_layer);
        self
    }

    /// Validates the options.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if `max_layer` exceeds 15.
    pub(crate) fn validate(self) -> Result<FilterOptions> {
        let Self { max_age, max_layer } = self;
        if max_layer.is_some_and(|layer| layer >= super::MAX_SEGMENT_LAYERS) {
            return Err(Error::LimitExceeded(None));
        }
        Ok(FilterOptions {
            max_age,
            max_layer,
            tag: None,
        })
    }
}
