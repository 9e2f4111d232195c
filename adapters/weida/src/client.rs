//! Keeps a connection to a plain weida peer open, and reports its state to the sources or sinks
//! that use it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida::{PeerEvent, PeerEvents, Pusher, QueueConsumer, Requester, Subscriber};
use weida_engine::{Backoff, ConnectionState, Reason};

use crate::link::remote::{NOT_CONNECTED, Remote};

/// Maximum time for which a peer that is draining, but stays connected, is considered unavailable.
const DRAINING_RETRY: Duration = Duration::from_secs(30);

/// How long a connection must last to reset the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The operations that the runtime's client endpoints have in common.
pub(crate) trait ClientEndpoint: Send + Sync + 'static {
    fn connect(&self, url: &str) -> impl Future<Output = Result<(), weida::Error>> + Send;
    fn disconnect(&self, url: &str) -> bool;
    fn peer_count(&self) -> usize;
    fn peers_have_capability(&self) -> bool;
    fn events(&self) -> PeerEvents;
}

/// Implements [`ClientEndpoint`] for `Arc` of each endpoint type.
macro_rules! impl_client_endpoint {
    ($($endpoint:ty),+) => {$(
        impl ClientEndpoint for Arc<$endpoint> {
            async fn connect(&self, url: &str) -> Result<(), weida::Error> {
                self.as_ref().connect(url).await
            }

            fn disconnect(&self, url: &str) -> bool {
                self.as_ref().disconnect(url)
            }

            fn peer_count(&self) -> usize {
                self.as_ref().peer_count()
            }

            fn peers_have_capability(&self) -> bool {
                self.as_ref().peers_have_capability()
            }

            fn events(&self) -> PeerEvents {
                self.as_ref().events()
            }
        }
    )+};
}

impl_client_endpoint!(Pusher, QueueConsumer, Requester, Subscriber);

/// The state of the connection to one remote address. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LinkState(watch::Sender<ConnectionState>);

impl LinkState {
    pub(crate) fn new() -> Self {
        let state = ConnectionState::Reconnecting(NOT_CONNECTED.into());
        Self(watch::Sender::new(state))
    }

    /// Returns a receiver that reports the current state as its first change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<ConnectionState> {
        let mut states = self.0.subscribe();
        states.mark_changed();
        states
    }

    /// Marks the peer as unavailable until it reconnects, or for up to [`DRAINING_RETRY`].
    ///
    /// Sending must pause because a draining peer's transport still acknowledges short transfers
    /// that its application never reads.
    pub(crate) fn set_draining(&self, url: &str) {
        if self.is_connected() {
            self.set_down(url, "is shutting down");
        }
    }

    /// Runs `open`, but fails if the connection goes down first.
    ///
    /// Without this, the runtime would open the stream on the next connection, where it would
    /// overtake the resends of earlier messages.
    pub(crate) async fn while_connected<T>(
        &self,
        open: impl Future<Output = Result<T, weida::Error>>,
    ) -> Result<T, weida::Error> {
        let down = async {
            let mut states = self.0.subscribe();
            let is_down = |state: &_| !matches!(state, ConnectionState::Connected);
            drop(states.wait_for(is_down).await);
        };
        tokio::select! {
            biased;
            opened = open => opened,
            () = down => Err(weida::Error::NotConnected),
        }
    }

    fn is_connected(&self) -> bool {
        matches!(*self.0.borrow(), ConnectionState::Connected)
    }

    fn set_connected(&self) {
        if !self.is_connected() {
            self.0.send_replace(ConnectionState::Connected);
        }
    }

    fn set_down(&self, url: &str, reason: impl fmt::Display) {
        let reason = format!("the weida peer {url} {reason}");
        self.0
            .send_replace(ConnectionState::Reconnecting(reason.into()));
    }
}

/// Keeps `endpoint` connected to `url` until `stop` is cancelled, and mirrors its state in `link`.
///
/// The runtime reconnects only after a connection has been established once. This function also
/// retries the first attempt, and starts over when the runtime stops reconnecting, so that no peer
/// failure requires an operator.
pub(crate) async fn keep_connected(
    endpoint: impl ClientEndpoint,
    remote: Arc<Remote>,
    url: Arc<str>,
    link: LinkState,
    on_connect: impl Fn() + Send + Sync,
    stop: CancellationToken,
) {
    let dial = async {
        let mut backoff = Backoff::default();
        let mut last_error: Option<String> = None;
        loop {
            remote.wait_until_plain(true).await;
            let mut events = endpoint.events();
            match endpoint.connect(&url).await {
                Ok(()) => {
                    // `watch_connection` logs the event.
                    last_error = None;
                    let since = Instant::now();
                    watch_connection(&endpoint, &url, &mut events, &link, &on_connect).await;
                    if since.elapsed() >= STABLE_AFTER {
                        backoff.reset();
                    }
                    if endpoint.peers_have_capability() {
                        remote.upgrade();
                    }
                    endpoint.disconnect(&url);
                }
                Err(error) => {
                    // Log each distinct error once, not every attempt.
                    let text = error.to_string();
                    if last_error.as_ref() != Some(&text) {
                        warn!(
                            code = "DST002", %url, err = %text,
                            "failed to connect to weida peer, retrying"
                        );
                        let reason =
                            Reason::from(format!("the weida peer {url} is unreachable: {text}"));
                        let reason = reason.or_remedy(crate::errors::remedy_for_dial(&error));
                        link.0.send_replace(ConnectionState::Reconnecting(reason));
                        last_error = Some(text);
                    }
                }
            }
            let wait = backoff.next(&mut rand::rng());
            tokio::time::sleep(wait).await;
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = dial => {}
    }
}

/// Tracks the connection events of one address until the runtime stops reconnecting, or finds a
/// gateway there.
async fn watch_connection(
    endpoint: &impl ClientEndpoint,
    url: &str,
    events: &mut PeerEvents,
    link: &LinkState,
    on_connect: &(impl Fn() + Sync),
) {
    loop {
        let event = match tokio::time::timeout(DRAINING_RETRY, events.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) => return link.set_down(url, "is disconnected"),
            // Check the state periodically. This marks a draining peer (`LinkState::set_draining`)
            // that is still connected as available again.
            Err(_elapsed) => PeerEvent::Missed(0),
        };
        match event {
            _ if endpoint.peers_have_capability() => {
                return link.set_down(url, "has become a gateway");
            }
            PeerEvent::Connected { .. } => {
                info!(code = "DST001", url, "weida peer connected");
                on_connect();
                link.set_connected();
            }
            PeerEvent::Lost { cause, .. } => {
                warn!(code = "DST003", url, %cause, "weida peer connection lost, reconnecting");
                link.set_down(url, format_args!("is disconnected: {cause}"));
            }
            PeerEvent::Retrying { attempt, delay, .. } => {
                debug!(url, attempt, ?delay, "reconnect scheduled");
            }
            PeerEvent::GaveUp { why: reason, .. } => {
                warn!(code = "DST004", url, %reason, "automatic reconnection to weida peer stopped, starting over");
                return link.set_down(url, format_args!("is unreachable: {reason}"));
            }
            // A missed event may have been the last transition, so check the peer count.
            PeerEvent::Missed(_) if endpoint.peer_count() > 0 => link.set_connected(),
            PeerEvent::Missed(_) if link.is_connected() => link.set_down(url, "is disconnected"),
            _ => {}
        }
    }
}
