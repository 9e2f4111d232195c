//! Restores the loop-prevention markers (`Via`) of our own messages when an MQTT 3.1.1 broker sends
//! them back.
//!
//! MQTT 3.1.1 has no properties to carry the markers, so a message is recognized by its topic and
//! payload. The route that reads it then decides, as with MQTT 5, whether it is an echo or the next
//! stage of a pipeline.
//!
//! A broker that accepts the bridge bit should send nothing back, and an identical message is then
//! another client's. Some accept the bit and still do, which [`echo_probe`](super::echo_probe)
//! finds out.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::{GatewayId, Via};

use crate::codec::Publish;

/// Maximum number of tracked publishes.
const MAX_SENT: usize = 65_536;
/// How long a publish is tracked.
const WINDOW: Duration = Duration::from_secs(60);
/// A message that returns within this time may be going round.
const PROMPT: Duration = Duration::from_secs(1);
/// A marker that counts as a hop, and matches no route.
const HOP: GatewayId = GatewayId([0, 0, 0, 0, 0, 0xff, 0xff, 0xff]);

/// What a message that equals one of our publishes is taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recognition {
    /// That publish. It gets its markers back.
    Echo,
    /// It may be either. It is forwarded, but keeps its number of hops if it has returned promptly.
    /// So a message that goes round ends as a dead letter, at the hop limit.
    Hops,
    /// Another client's message.
    Foreign,
}

/// Recent publishes on topics that this connection subscribes to.
#[derive(Debug, Default)]
pub(super) struct EchoWindow {
    expected: HashMap<u64, ExpectedEcho>,
    /// Digest and sequence number of each publish, oldest first.
    sent: VecDeque<(u64, u64, Instant)>,
    next_seq: u64,
    keep_until: Option<Instant>,
}

#[derive(Debug)]
struct ExpectedEcho {
    copies: usize,
    last_seq: u64,
    last_sent_at: Instant,
    via: Via,
}

impl EchoWindow {
    /// Records a publish and its markers.
    pub(super) fn sent(&mut self, publish: &Publish, via: &Via, now: Instant) {
        self.expire(now);
        let digest = self.digest(publish);
        let last_seq = self.next_seq;
        self.next_seq += 1;
        self.sent.push_back((digest, last_seq, now));
        let copies = self.expected.get(&digest).map_or(0, |entry| entry.copies) + 1;
        let expected = ExpectedEcho {
            copies,
            last_seq,
            last_sent_at: now,
            via: via.clone(),
        };
        self.expected.insert(digest, expected);
    }

    /// Returns whether a message equals a publish that has not come back.
    pub(super) fn expects(&self, publish: &Publish) -> bool {
        !self.expected.is_empty() && self.expected.contains_key(&self.digest(publish))
    }

    /// Returns the markers for a message that equals one of our publishes. Each publish matches
    /// once.
    pub(super) fn received(
        &mut self,
        publish: &Publish,
        recognition: Recognition,
        now: Instant,
    ) -> Option<Via> {
        self.expire(now);
        if self.expected.is_empty() {
            return None;
        }
        let digest = self.digest(publish);
        let expected = self.expected.get_mut(&digest)?;
        expected.copies -= 1;
        let is_prompt = now <= expected.last_sent_at + PROMPT;
        let via = match expected.copies {
            0 => self.expected.remove(&digest)?.via,
            _ => expected.via.clone(),
        };
        match recognition {
            Recognition::Echo => Some(via),
            Recognition::Hops if is_prompt => {
                // The last marker names the place of the publish, and is no hop.
                let hops = via.len().saturating_sub(1).max(1);
                Some(Via::from_received(std::iter::repeat_n(HOP, hops)))
            }
            Recognition::Hops | Recognition::Foreign => None,
        }
    }

    /// Restarts the window, because echoes may have been waiting at the broker.
    pub(super) fn extend(&mut self, now: Instant) {
        self.keep_until = Some(now + WINDOW);
    }

    fn expire(&mut self, now: Instant) {
        let may_expire = self.keep_until.is_none_or(|until| until < now);
        while let Some(&(digest, seq, at)) = self.sent.front()
            && (self.sent.len() >= MAX_SENT || (may_expire && at + WINDOW < now))
        {
            self.sent.pop_front();
            let expected = self.expected.get(&digest);
            if expected.is_some_and(|expected| expected.last_seq == seq) {
                self.expected.remove(&digest);
            }
        }
    }

    fn digest(&self, publish: &Publish) -> u64 {
        let message = (publish.topic.as_bytes(), &publish.payload[..]);
        self.expected.hasher().hash_one(message)
    }
}

#[cfg(test)]
mod tests {
    use super::Recognition::Echo;
    use super::*;
    use crate::codec::TopicName;

    fn publish(topic: &str, payload: &'static str) -> Publish {
        Publish {
            topic: TopicName::parse(topic).unwrap(),
            payload: payload.into(),
            ..Publish::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_publish_matches_one_identical_message_within_the_window() {
        let mut window = EchoWindow::default();
        let now = Instant::now();
        let ours = publish("a", "bc");
        window.sent(&ours, &Via::new(), now);
        assert!(window.received(&publish("ab", "c"), Echo, now).is_none());
        assert!(window.received(&ours, Echo, now).is_some());
        assert!(window.received(&ours, Echo, now).is_none());

        window.sent(&ours, &Via::new(), now);
        window.sent(&ours, &Via::new(), now);
        window.extend(now + WINDOW);
        assert!(window.received(&ours, Echo, now + 2 * WINDOW).is_some());
        assert!(window.received(&ours, Echo, now + 3 * WINDOW).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn echo_window_is_bounded() {
        let mut window = EchoWindow::default();
        let now = Instant::now();
        window.sent(&publish("first", ""), &Via::new(), now);
        for _ in 0..MAX_SENT {
            window.sent(&publish("more", ""), &Via::new(), now);
        }
        assert_eq!(window.sent.len(), MAX_SENT);
        assert!(window.received(&publish("first", ""), Echo, now).is_none());
    }
}
