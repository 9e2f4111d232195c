//! Tracks recently refused peers and delays repeated refusals, so that peers that reconnect
//! immediately cannot cause a busy loop.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::{PeerKey, SocketCore};
use crate::error::Error;
use crate::zmtp::command::printable_reason;

/// Maximum number of tracked origins. The oldest entry is evicted first.
const MAX_ORIGINS: usize = 4096;
/// Maximum number of connections that are held open without being served (the tarpit): to delay
/// their refusal, or because they have lost their routing ID.
const MAX_TARPIT: usize = 128;
/// An origin's refusal count resets after this long without a refusal.
const RESET_WINDOW: Duration = Duration::from_secs(10);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The key under which refusals are tracked: CURVE key, user ID or IP address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PeerOrigin {
    Key([u8; 32]),
    User(String),
    Address(IpAddr),
}

#[derive(Debug)]
struct RefusalRecord {
    count: u32,
    last: Instant,
    reason: String,
}

/// Recent refusals by origin.
#[derive(Debug, Default)]
pub(crate) struct RefusalTracker {
    table: HashMap<PeerOrigin, RefusalRecord>,
    order: VecDeque<PeerOrigin>,
    tarpit: usize,
}

impl PeerOrigin {
    /// Returns the most specific origin that is known.
    pub(crate) fn new(
        key: Option<[u8; 32]>,
        user: Option<&str>,
        remote: Option<SocketAddr>,
    ) -> Option<Self> {
        key.map(Self::Key)
            .or_else(|| user.map(|user| Self::User(user.to_owned())))
            .or_else(|| remote.map(|remote| Self::Address(remote.ip().to_canonical())))
    }
}

impl SocketCore {
    /// Refuses a peer with ERROR, after a delay that grows with the recent refusals of its origin.
    /// Returns whether the peer can receive the reason.
    pub(crate) fn refuse_with_backoff(
        &mut self,
        key: PeerKey,
        reason: &str,
        now: Instant,
    ) -> Result<bool, Error> {
        let peer = self.peer_info(key).ok_or(Error::NoSubscriber)?;
        let origin = PeerOrigin::new(peer.curve_key, peer.user_id.as_deref(), peer.remote_address);
        // Do not count a peer that is already being disconnected.
        if self.is_closing(key) {
            return Err(Error::NoSubscriber);
        }
        let delay = origin.map_or(Duration::ZERO, |origin| {
            self.refusals.record(origin, &printable_reason(reason), now)
        });
        self.refuse(key, reason, delay)
    }

    /// Refuses every peer that has subscribed to exactly `prefix`.
    pub(crate) fn refuse_subscribers(&mut self, prefix: &[u8], reason: &str, now: Instant) {
        let mut pipes = Vec::new();
        self.subscriptions.matching_exactly(prefix, &mut pipes);
        for pipe in pipes {
            if let Some(conn) = self.pipes.get(&pipe).and_then(|pipe| pipe.conn.as_ref()) {
                let connection = conn.info.connection;
                // Fails only if the peer is already being disconnected.
                drop(self.refuse_with_backoff(PeerKey { pipe, connection }, reason, now));
            }
        }
    }
}

impl RefusalTracker {
    /// Records a refusal and returns how long to hold the connection open before closing it.
    ///
    /// The first two refusals are not delayed. Later ones wait 1 s, 2 s, 4 s and so on, up to 30 s.
    /// The count resets after 10 s without a refusal, measured from the end of the last delay.
    pub(crate) fn record(&mut self, origin: PeerOrigin, reason: &str, now: Instant) -> Duration {
        if !self.table.contains_key(&origin) {
            if self.table.len() >= MAX_ORIGINS
                && let Some(oldest) = self.order.pop_front()
            {
                self.table.remove(&oldest);
            }
            self.order.push_back(origin.clone());
        }
        let record = self.table.entry(origin).or_insert_with(|| RefusalRecord {
            count: 0,
            last: now,
            reason: String::new(),
        });
        let elapsed = now.duration_since(record.last);
        if elapsed > RESET_WINDOW.max(delay_of(record.count) + RESET_WINDOW) {
            record.count = 0;
        }
        record.count = record.count.saturating_add(1);
        record.last = now;
        reason.clone_into(&mut record.reason);
        delay_of(record.count)
    }

    /// Returns the reason of the origin's last refusal if it is less than `hold_down` ago.
    pub(crate) fn hold_down_reason(
        &self,
        origin: &PeerOrigin,
        hold_down: Duration,
        now: Instant,
    ) -> Option<String> {
        let record = self.table.get(origin)?;
        (now.duration_since(record.last) < hold_down).then(|| record.reason.clone())
    }

    /// Reserves a slot to hold a connection open. Returns `false` if all slots are in use.
    pub(crate) fn enter_tarpit(&mut self) -> bool {
        let has_slot = self.tarpit < MAX_TARPIT;
        if has_slot {
            self.tarpit += 1;
        }
        has_slot
    }

    pub(crate) fn leave_tarpit(&mut self) {
        self.tarpit = self.tarpit.saturating_sub(1);
    }
}

fn delay_of(count: u32) -> Duration {
    match count {
        0..=2 => Duration::ZERO,
        count => Duration::from_secs(1 << (count - 3).min(5)).min(MAX_DELAY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_refusals_back_off_exponentially() {
        let mut refusals = RefusalTracker::default();
        let origin = PeerOrigin::User("ann".to_owned());
        let start = Instant::now();
        let delays: Vec<u64> = (0..9)
            .map(|n| {
                refusals
                    .record(origin.clone(), "no", start + Duration::from_secs(n))
                    .as_secs()
            })
            .collect();
        assert_eq!(delays, [0, 0, 1, 2, 4, 8, 16, 30, 30]);
        let other = PeerOrigin::User("bob".to_owned());
        assert_eq!(refusals.record(other, "no", start), Duration::ZERO);
        let later = start + Duration::from_secs(60);
        assert_eq!(
            refusals.record(origin.clone(), "no", later),
            Duration::ZERO,
            "the count has reset"
        );
        assert_eq!(
            refusals.hold_down_reason(&origin, Duration::from_secs(5), later),
            Some("no".to_owned())
        );
        assert_eq!(
            refusals.hold_down_reason(
                &origin,
                Duration::from_secs(5),
                later + Duration::from_secs(5)
            ),
            None
        );
    }

    #[tokio::test]
    async fn refusal_table_is_bounded() {
        let mut refusals = RefusalTracker::default();
        let now = Instant::now();
        for n in 0..5000 {
            refusals.record(PeerOrigin::User(n.to_string()), "no", now);
        }
        assert_eq!(refusals.table.len(), MAX_ORIGINS);
        assert_eq!(refusals.order.len(), MAX_ORIGINS);
        assert!(
            refusals
                .hold_down_reason(&PeerOrigin::User("0".to_owned()), RESET_WINDOW, now)
                .is_none()
        );
        assert_eq!(
            (0..200).filter(|_| refusals.enter_tarpit()).count(),
            MAX_TARPIT
        );
    }
}
