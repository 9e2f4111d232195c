//! Reconnect policy and connection events of dialing endpoints.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use tokio::sync::broadcast;
use weida_core::{Fingerprint, LossCause, PeerIdentity};

/// Controls how an endpoint reconnects after losing a connection.
///
/// Regardless of the policy, an endpoint never reconnects if it closed the connection itself or if
/// the address presents a different key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReconnectPolicy {
    /// Delay before the first attempt. It doubles with each attempt. Defaults to 100 ms.
    pub initial: Duration,
    /// Maximum delay. A connection must also last this long to reset the backoff, so a peer that
    /// accepts and immediately closes is retried ever more slowly. Defaults to 30 s.
    pub max: Duration,
    /// Whether to randomize each delay between 50% and 100%, so that clients do not reconnect in
    /// lockstep. Defaults to `true`.
    pub jitter: bool,
    /// Maximum number of attempts since the last stable connection. Defaults to `None`, which is
    /// unlimited.
    pub max_attempts: Option<u32>,
    /// Whether to stop reconnecting if the peer closed the connection deliberately. Defaults to
    /// `false`, because a restarting server also does that.
    pub stop_on_peer_closed: bool,
}

impl ReconnectPolicy {
    /// Returns a policy that never reconnects.
    pub fn never() -> Self {
        Self {
            max_attempts: Some(0),
            ..Self::default()
        }
    }

    /// Returns whether this policy reconnects at all.
    pub fn redials(&self) -> bool {
        self.max_attempts != Some(0)
    }

    /// Returns the delay before `attempt`, counted from 1.
    pub fn delay(&self, attempt: u32) -> Duration {
        let doublings = attempt.saturating_sub(1).min(31);
        let full = self
            .initial
            .saturating_mul(1u32.checked_shl(doublings).unwrap_or(u32::MAX))
            .min(self.max);
        if !self.jitter {
            return full;
        }
        full.mul_f64(rand::rng().random_range(0.5..=1.0))
    }
}

impl Default for ReconnectPolicy {
    fn default() -> Self {
        Self {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(30),
            jitter: true,
            max_attempts: None,
            stop_on_peer_closed: false,
        }
    }
}

/// Behavior of `send` when the outbox is full. This setting is local to the sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OutboxFull {
    /// Wait for capacity.
    #[default]
    Block,
    /// Discard the message and count it in `dropped()`.
    Drop,
    /// Fail with [`Error::Full`](crate::Error::Full).
    Reject,
}

/// Reason why an endpoint stopped reconnecting to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GiveUp {
    /// The policy allows no further attempts, or this side closed the connection.
    Policy {
        /// Number of attempts made.
        attempts: u32,
    },
    /// The address presented a different key than before.
    PeerChanged {
        /// The key that was presented, if any.
        presented: Option<Fingerprint>,
    },
    /// The attempt failed with a permanent error, described by the text.
    Failed(String),
}

impl fmt::Display for GiveUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Policy { attempts: 0 } => f.write_str("reconnecting is disabled"),
            Self::Policy { attempts } => write!(f, "{attempts} reconnect attempts failed"),
            Self::PeerChanged {
                presented: Some(key),
            } => write!(f, "the peer presented a different key: {key}"),
            Self::PeerChanged { presented: None } => f.write_str("the peer presented no key"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// A change in the connection state of a dialed address.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PeerEvent {
    /// A connection was established.
    Connected {
        /// The dialed address.
        url: Arc<str>,
        /// The authenticated peer.
        peer: Option<PeerIdentity>,
    },
    /// The connection was lost.
    Lost {
        /// The dialed address.
        url: Arc<str>,
        /// The cause, including the peer's reason if it gave one.
        cause: LossCause,
    },
    /// A reconnect attempt is scheduled.
    Retrying {
        /// The dialed address.
        url: Arc<str>,
        /// The number of this attempt since the last stable connection, starting at 1.
        attempt: u32,
        /// The delay before the attempt.
        delay: Duration,
    },
    /// No further attempts will be made.
    GaveUp {
        /// The dialed address.
        url: Arc<str>,
        /// The reason for giving up.
        why: GiveUp,
    },
    /// The receiver lagged and missed this many events.
    Missed(u64),
}

/// Receives the connection events of a dialing endpoint.
///
/// Each call to an endpoint's `events()` returns an independent receiver for future events. A
/// receiver that lags by more than 64 events gets [`PeerEvent::Missed`].
pub struct PeerEvents {
    events: broadcast::Receiver<PeerEvent>,
}

impl PeerEvents {
    /// Receives the next event. Returns `None` once the endpoint has been dropped.
    ///
    /// ```no_run
    /// # async fn f(pusher: weida::Pusher, url: &str) -> weida::Result<()> {
    /// let mut events = pusher.events();
    /// pusher.connect_lazy(url)?;
    /// while let Some(event) = events.recv().await {
    ///     println!("{event:?}");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&mut self) -> Option<PeerEvent> {
        match self.events.recv().await {
            Ok(event) => Some(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => Some(PeerEvent::Missed(missed)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

impl fmt::Debug for PeerEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerEvents").finish_non_exhaustive()
    }
}

/// The sending side of [`PeerEvents`].
#[derive(Clone, Debug)]
pub(crate) struct PeerEventSender {
    sender: broadcast::Sender<PeerEvent>,
}

impl PeerEventSender {
    pub(crate) fn new() -> Self {
        Self {
            sender: broadcast::Sender::new(EVENT_CAPACITY),
        }
    }

    pub(crate) fn emit(&self, event: PeerEvent) {
        // There may be no receivers.
        let _: Result<usize, _> = self.sender.send(event);
    }

    pub(crate) fn subscribe(&self) -> PeerEvents {
        PeerEvents {
            events: self.sender.subscribe(),
        }
    }
}

/// Number of events buffered for a slow receiver before it starts missing some.
const EVENT_CAPACITY: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let policy = ReconnectPolicy {
            jitter: false,
            ..ReconnectPolicy::default()
        };
        let delays = [1, 2, 3, 9, 10, 40, u32::MAX].map(|n| policy.delay(n).as_millis());
        assert_eq!(delays, [100, 200, 400, 25_600, 30_000, 30_000, 30_000]);
    }

    #[test]
    fn jitter_draws_from_the_upper_half() {
        let policy = ReconnectPolicy::default();
        for _ in 0..1000 {
            let delay = policy.delay(3).as_millis();
            assert!((200..=400).contains(&delay), "{delay}");
        }
    }

    #[tokio::test]
    async fn lagging_receiver_gets_the_number_of_missed_events() {
        let sender = PeerEventSender::new();
        let mut events = sender.subscribe();
        for _ in 0..EVENT_CAPACITY + 10 {
            sender.emit(PeerEvent::Missed(0));
        }
        assert!(matches!(events.recv().await, Some(PeerEvent::Missed(10))));
        drop(sender);
        let mut seen = 0;
        while events.recv().await.is_some() {
            seen += 1;
        }
        assert_eq!(seen, EVENT_CAPACITY);
    }
}
