//! Change notifications from identity and trust sources.

use tokio::sync::broadcast;
use weida_core::Fingerprint;

/// Number of events buffered for a slow receiver before it starts missing some.
const MAX_PENDING_EVENTS: usize = 64;

/// An event from an [`IdentitySource`](crate::IdentitySource) or a
/// [`TrustSource`](crate::TrustSource).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IdentityEvent {
    /// A reload found the same certificate and the same key.
    Loaded {
        /// The key's fingerprint.
        fingerprint: Fingerprint,
    },
    /// The certificate changed but the key did not. Peers that pin the key are unaffected.
    Renewed {
        /// The key's fingerprint, unchanged.
        fingerprint: Fingerprint,
    },
    /// The key changed. Peers that pin the old key no longer accept this identity.
    KeyChanged {
        /// The previous fingerprint.
        from: Fingerprint,
        /// The new fingerprint.
        to: Fingerprint,
    },
    /// A reload, renewal or refresh failed. The previous value remains in use.
    RenewalFailed(String),
    /// An external source reported that another party has already used the one-time credential with
    /// which this process was to obtain its identity. The process should stop.
    HandoffStolen,
    /// A trust source was given new anchors or pins.
    TrustRefreshed,
    /// The receiver lagged and missed this many events.
    Missed(u64),
}

/// Receives the events that a source emits after this receiver was created.
#[derive(Debug)]
pub struct IdentityEvents {
    receiver: broadcast::Receiver<IdentityEvent>,
}

impl IdentityEvents {
    /// Receives the next event. Returns `None` once the source has been dropped.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&mut self) -> Option<IdentityEvent> {
        match self.receiver.recv().await {
            Ok(event) => Some(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(IdentityEvent::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

/// The sending side of [`IdentityEvents`].
#[derive(Debug)]
pub(crate) struct IdentityEventSender(broadcast::Sender<IdentityEvent>);

impl IdentityEventSender {
    pub(crate) fn new() -> Self {
        Self(broadcast::Sender::new(MAX_PENDING_EVENTS))
    }

    pub(crate) fn emit(&self, event: IdentityEvent) {
        let _: Result<usize, _> = self.0.send(event); // there may be no receivers
    }

    pub(crate) fn subscribe(&self) -> IdentityEvents {
        IdentityEvents {
            receiver: self.0.subscribe(),
        }
    }
}
