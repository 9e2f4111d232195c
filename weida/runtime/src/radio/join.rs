//! Join options of a dish, and the join as a radio's admission callback sees it.

use std::time::Duration;

use weida_core::{Error, PeerIdentity, Result};

use crate::pubsub::{FilterOptions, SubscriptionRequest};
use crate::tls::PeerChain;

/// A join passed to the callback of [`Radio::with_admission`](crate::Radio::with_admission). `peer`
/// and `peer_chain` are authenticated by the transport.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Join<'a> {
    /// The authenticated dish, or `None` if it is anonymous. Anonymous dishes cannot be told apart.
    pub peer: Option<&'a PeerIdentity>,
    /// The dish's certificate chain, unless it exceeds the size limit.
    pub peer_chain: Option<&'a PeerChain>,
    /// The requested filter. It is syntactically valid, but chosen by the dish.
    pub filter: &'a str,
}

impl<'a> Join<'a> {
    pub(crate) fn from_request(request: &SubscriptionRequest<'a>) -> Self {
        Self {
            peer: request.peer,
            peer_chain: request.peer_chain,
            filter: request.filter,
        }
    }
}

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
        Ok(FilterOptions { max_age, max_layer })
    }
}
