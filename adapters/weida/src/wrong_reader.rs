//! Reports a peer that reads a path in a way that does not suit the path's pattern.
//!
//! A subscription gets no answer on the wire, so only the gateway's operator can be told.

use tracing::warn;
use weida_core::PeerIdentity;

/// A reader and a pattern that do not fit.
#[derive(Clone, Copy)]
pub(crate) enum WrongReader {
    ConsumerAtPublisher,
    SubscriberAtQueue,
}

impl WrongReader {
    pub(crate) fn warn(self, path: &str, peer: Option<&PeerIdentity>) {
        warn!(
            code = "WEI014",
            path,
            problem = self.describe(peer),
            "a peer reads a path of another pattern"
        );
    }

    /// Returns the warning for the status of the path.
    pub(crate) fn describe(self, peer: Option<&PeerIdentity>) -> String {
        let peer = match peer.and_then(PeerIdentity::key) {
            Some(key) => format!("the peer {key}"),
            None => "an anonymous peer".to_owned(),
        };
        let problem = match self {
            Self::ConsumerAtPublisher => {
                "is a queue consumer without a durable name, so it misses the messages that are \
                 published while it is disconnected; set `to.pattern = \"queue\"`, give it a \
                 name at a path with `pattern = \"subscriptions\"`, or use a subscriber"
            }
            Self::SubscriberAtQueue => {
                "is a subscriber, and gets nothing because the pattern is \"queue\"; use a queue \
                 consumer, or `weida consume`"
            }
        };
        format!("{peer} {problem}")
    }
}
