//! Restores the loop-prevention markers (`Via`) of our own messages when an MQTT 3.1.1 broker sends
//! them back.
//!
//! MQTT 3.1.1 has no properties to carry the markers, so a message is recognized by its topic and
//! payload. The route that reads it then decides, as with MQTT 5, whether it is an echo or the next
//! stage of a pipeline.
//!
//! A broker that accepts the bridge bit should send nothing back, and an identical message is then
//! another client's. Some accept the bit and still do, which shows after a few messages.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::Via;

use crate::codec::Publish;

/// Maximum number of tracked publishes.
const MAX_SENT: usize = 65_536;
/// How long a publish is tracked.
const WINDOW: Duration = Duration::from_secs(60);
/// This many publishes must come back within [`PROMPT`] to prove that a broker echoes despite the
/// bridge bit. They are forwarded, because a duplicate is preferred to a loss.
const ECHOES_TO_PROVE: u8 = 3;
const PROMPT: Duration = Duration::from_secs(1);

/// Recent publishes on topics that this connection subscribes to.
#[derive(Debug, Default)]
pub(super) struct EchoWindow {
    expected: HashMap<u64, ExpectedEcho>,
    /// Digest and sequence number of each publish, oldest first.
    sent: VecDeque<(u64, u64, Instant)>,
    next_seq: u64,
    keep_until: Option<Instant>,
    is_bridge: bool,
    /// Publishes that came back promptly, since the last one that did not come back at all.
    prompt_echoes: u8,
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

    /// Returns the markers of a message that we published. Each publish matches once.
    pub(super) fn received(&mut self, publish: &Publish, now: Instant) -> Option<Via> {
        self.expire(now);
        if self.expected.is_empty() {
            return None;
        }
        let digest = self.digest(publish);
        let expected = self.expected.get_mut(&digest)?;
        expected.copies -= 1;
        let is_echo = !self.is_bridge || self.prompt_echoes >= ECHOES_TO_PROVE;
        if !is_echo && now <= expected.last_sent_at + PROMPT {
            self.prompt_echoes += 1;
        }
        let via = match expected.copies {
            0 => self.expected.remove(&digest)?.via,
            _ => expected.via.clone(),
        };
        is_echo.then_some(via)
    }

    /// Starts a new connection, with or without the bridge bit.
    pub(super) fn connect(&mut self, is_bridge: bool, now: Instant) {
        self.is_bridge = is_bridge;
        self.extend(now);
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
                self.prompt_echoes = 0;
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
        assert!(window.received(&publish("ab", "c"), now).is_none());
        assert!(window.received(&ours, now).is_some());
        assert!(window.received(&ours, now).is_none());

        window.sent(&ours, &Via::new(), now);
        window.sent(&ours, &Via::new(), now);
        window.extend(now + WINDOW);
        assert!(window.received(&ours, now + 2 * WINDOW).is_some());
        assert!(window.received(&ours, now + 3 * WINDOW).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn bridge_expects_no_echo_until_the_broker_proves_otherwise() {
        let mut window = EchoWindow::default();
        let now = Instant::now();
        window.connect(true, now);
        let mut comes_back = |delay| {
            window.sent(&publish("a", "on"), &Via::new(), now);
            window.received(&publish("a", "on"), now + delay).is_some()
        };
        assert_eq!([2 * PROMPT; 5].map(&mut comes_back), [false; 5]);
        let prompt = [Duration::ZERO; 4].map(&mut comes_back);
        assert_eq!(prompt, [false, false, false, true]);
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
        assert!(window.received(&publish("first", ""), now).is_none());
    }
}
