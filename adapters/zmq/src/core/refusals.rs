//! Who was refused lately, so that peers that come back at once do not spin. [zmq 14]

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::{Core, PeerKey};
use crate::error::RefuseError;
use crate::zmtp::command::printable_reason;

/// Most sources remembered; the longest unseen goes first.
const MAX_SOURCES: usize = 4096;
/// Most connections held idle at a time.
const MAX_TARPIT: usize = 128;
const WINDOW: Duration = Duration::from_secs(10);
const MAX_DELAY: Duration = Duration::from_secs(30);

/// Whom a refusal is remembered for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Source {
    Key([u8; 32]),
    User(String),
    Address(IpAddr),
}

#[derive(Debug)]
struct Record {
    count: u32,
    last: Instant,
    reason: String,
}

/// Table of refused sources.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    table: HashMap<Source, Record>,
    order: VecDeque<Source>,
    tarpit: usize,
}

impl Core {
    /// Ends a peer with ERROR, and the slower the more often its source was refused lately. Says whether it can be told the
    /// reason.
    pub(crate) fn refuse_slower(
        &mut self,
        key: PeerKey,
        reason: &str,
        now: Instant,
    ) -> Result<bool, RefuseError> {
        let peer = self.peer(key).ok_or(RefuseError::NoPeer)?;
        let source = match (peer.curve_key, &peer.user_id, peer.remote_address) {
            (Some(key), ..) => Some(Source::Key(key)),
            (None, Some(user), _) => Some(Source::User(user.clone())),
            (None, None, Some(remote)) => Some(Source::Address(remote.ip().to_canonical())),
            (None, None, None) => None,
        };
        // Only a refusal that happens counts against the source.
        if self.is_ending(key) {
            return Err(RefuseError::NoPeer);
        }
        let delay = source.map_or(Duration::ZERO, |source| {
            self.refusals.note(source, &printable_reason(reason), now)
        });
        self.refuse(key, reason, delay)
    }
}

impl Refusals {
    /// Notes a refusal and says how long the connection is to be held before it is closed.
    ///
    /// The first two within 10 s cost nothing, then 1 s, 2 s, 4 s up to 30 s. A source that keeps coming back is
    /// never forgiven while its own delay runs.
    pub(crate) fn note(&mut self, source: Source, reason: &str, now: Instant) -> Duration {
        if !self.table.contains_key(&source) {
            if self.table.len() >= MAX_SOURCES
                && let Some(oldest) = self.order.pop_front()
            {
                self.table.remove(&oldest);
            }
            self.order.push_back(source.clone());
        }
        let record = self.table.entry(source).or_insert_with(|| Record {
            count: 0,
            last: now,
            reason: String::new(),
        });
        let quiet = now.duration_since(record.last);
        if quiet > WINDOW.max(delay_of(record.count) + WINDOW) {
            record.count = 0;
        }
        record.count = record.count.saturating_add(1);
        record.last = now;
        reason.clone_into(&mut record.reason);
        delay_of(record.count)
    }

    /// The reason to repeat to a source in the handshake.
    pub(crate) fn held(
        &self,
        source: &Source,
        hold_down: Duration,
        now: Instant,
    ) -> Option<String> {
        let record = self.table.get(source)?;
        (now.duration_since(record.last) < hold_down).then(|| record.reason.clone())
    }

    /// Whether one more connection may be held idle.
    pub(crate) fn enter_tarpit(&mut self) -> bool {
        let room = self.tarpit < MAX_TARPIT;
        if room {
            self.tarpit += 1;
        }
        room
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
    async fn zmq_14_the_third_refusal_within_ten_seconds_is_delayed() {
        let mut refusals = Refusals::default();
        let source = Source::User("ann".to_owned());
        let start = Instant::now();
        let delays: Vec<u64> = (0..9)
            .map(|n| {
                refusals
                    .note(source.clone(), "no", start + Duration::from_secs(n))
                    .as_secs()
            })
            .collect();
        assert_eq!(delays, [0, 0, 1, 2, 4, 8, 16, 30, 30]);
        let other = Source::User("bob".to_owned());
        assert_eq!(refusals.note(other, "no", start), Duration::ZERO);
        let later = start + Duration::from_secs(60);
        assert_eq!(
            refusals.note(source.clone(), "no", later),
            Duration::ZERO,
            "the count has reset"
        );
        assert_eq!(
            refusals.held(&source, Duration::from_secs(5), later),
            Some("no".to_owned())
        );
        assert_eq!(
            refusals.held(
                &source,
                Duration::from_secs(5),
                later + Duration::from_secs(5)
            ),
            None
        );
    }

    #[tokio::test]
    async fn zmq_16_the_table_of_refused_sources_is_bounded() {
        let mut refusals = Refusals::default();
        let now = Instant::now();
        for n in 0..5000 {
            refusals.note(Source::User(n.to_string()), "no", now);
        }
        assert_eq!(refusals.table.len(), MAX_SOURCES);
        assert_eq!(refusals.order.len(), MAX_SOURCES);
        assert!(
            refusals
                .held(&Source::User("0".to_owned()), WINDOW, now)
                .is_none()
        );
        assert_eq!(
            (0..200).filter(|_| refusals.enter_tarpit()).count(),
            MAX_TARPIT
        );
    }
}
