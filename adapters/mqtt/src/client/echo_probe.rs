//! Finds out whether a broker that has accepted the bridge bit still sends our messages back.
//!
//! An application's answer can look like an echo, so the test uses a random topic that no
//! application knows. A broker may deny that topic in silence. So the test first stores a retained
//! message there, which even a bridge gets when it subscribes.
//!
//! ```text
//! Untested -- a publish seems to return --> Subscribing -- SUBACK --> Waiting
//!
//! Waiting -- the live message returns --------> Echoes
//! Waiting -- only the retained one has come --> Silent
//! Waiting -- neither has come ----------------> Unknown
//!
//! Subscribing, Waiting -- a second connection in a row ends --> Unknown -- reload --> Untested
//! ```

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;

use crate::codec::{
    Packet, PacketId, Publish, Subscribe, SubscribeFilters, SubscribeOptions, SubscribeProperties,
    TopicFilter, TopicName, Unsubscribe, UnsubscribeFilters, UserProperties,
};

/// The start of the topics of all gateways' tests. No route receives their messages.
pub(super) const PROBE_PREFIX: &str = "weida-probe/";
const RETAINED: &[u8] = br#"{"probe":"retained"}"#;
const LIVE: &[u8] = br#"{"probe":"live"}"#;
/// The wait for the live message is this long, plus twice the wait for the SUBACK.
const MIN_WAIT: Duration = Duration::from_millis(250);
/// After this many connections in a row have ended during the test, the broker is taken to close
/// them over its topic.
const MAX_INTERRUPTIONS: u8 = 2;

/// What is known about a broker's echoes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeState {
    Untested,
    Subscribing {
        packet_id: PacketId,
        since: Instant,
    },
    Waiting {
        until: Instant,
    },
    Echoes,
    Silent,
    /// The broker denies the topic, or keeps no retained messages.
    Unknown,
}

/// The test of one session.
#[derive(Debug)]
pub(super) struct EchoProbe {
    state: ProbeState,
    topic: String,
    has_retained: bool,
    interruptions: u8,
}

impl EchoProbe {
    pub(super) fn new(nonce: u64) -> Self {
        Self {
            state: ProbeState::Untested,
            topic: format!("{PROBE_PREFIX}{nonce:016x}"),
            has_retained: false,
            interruptions: 0,
        }
    }

    pub(super) const fn state(&self) -> ProbeState {
        self.state
    }

    /// Starts a new connection, which may lead to another broker.
    pub(super) fn connect(&mut self, session_present: bool) {
        self.has_retained = false;
        match self.state {
            ProbeState::Echoes if session_present => return,
            ProbeState::Subscribing { .. } | ProbeState::Waiting { .. } => {
                self.interruptions += 1;
                if self.interruptions == MAX_INTERRUPTIONS {
                    warn_of_unknown_result("the connection keeps closing during the test");
                }
            }
            ProbeState::Untested
            | ProbeState::Echoes
            | ProbeState::Silent
            | ProbeState::Unknown => {}
        }
        self.state = if self.interruptions < MAX_INTERRUPTIONS {
            ProbeState::Untested
        } else {
            ProbeState::Unknown
        };
    }

    /// Allows another test after one without a result. The broker's ACL may have changed.
    pub(super) fn reload(&mut self) {
        self.interruptions = 0;
        if self.state == ProbeState::Unknown {
            self.state = ProbeState::Untested;
        }
    }

    /// Starts the test, and returns the packets to send.
    pub(super) fn start(&mut self, packet_id: PacketId, now: Instant) -> Option<[Packet; 3]> {
        let filter = TopicFilter::parse(&self.topic).ok()?;
        let subscribe = Packet::Subscribe(Subscribe {
            packet_id,
            properties: SubscribeProperties::default(),
            filters: SubscribeFilters::from_iter([(filter, SubscribeOptions::default())]),
        });
        self.state = ProbeState::Subscribing {
            packet_id,
            since: now,
        };
        // The deletion follows at once, so that a lost connection leaves nothing at the broker.
        Some([
            self.publish(RETAINED, true)?,
            subscribe,
            self.publish(b"", true)?,
        ])
    }

    /// Returns the live message to send, if this SUBACK is that of the test.
    pub(super) fn on_suback(&mut self, acknowledged: PacketId, now: Instant) -> Option<Packet> {
        let ProbeState::Subscribing { packet_id, since } = self.state else {
            return None;
        };
        if packet_id != acknowledged {
            return None;
        }
        let until = now + MIN_WAIT + (now - since) * 2;
        self.state = ProbeState::Waiting { until };
        self.publish(LIVE, false)
    }

    /// Records a message from the broker. The live message counts even if it is late.
    pub(super) fn on_publish(&mut self, publish: &Publish) {
        if publish.topic.as_str() != self.topic {
            return;
        }
        if publish.payload == LIVE {
            self.state = ProbeState::Echoes;
            self.interruptions = 0;
        } else {
            self.has_retained = true;
        }
    }

    /// Ends the wait for the live message, and returns the packet that ends the subscription.
    pub(super) fn finish(&mut self, packet_id: PacketId) -> Option<Packet> {
        self.interruptions = 0;
        if self.state != ProbeState::Echoes {
            self.state = if self.has_retained {
                ProbeState::Silent
            } else {
                warn_of_unknown_result("no test message has returned");
                ProbeState::Unknown
            };
        }
        Some(Packet::Unsubscribe(Unsubscribe {
            packet_id,
            user_properties: UserProperties::default(),
            filters: UnsubscribeFilters::from_iter([TopicFilter::parse(&self.topic).ok()?]),
        }))
    }

    fn publish(&self, payload: &'static [u8], retain: bool) -> Option<Packet> {
        Some(Packet::Publish(Publish {
            retain,
            topic: TopicName::parse(&self.topic).ok()?,
            payload: Bytes::from_static(payload),
            ..Publish::default()
        }))
    }
}

fn warn_of_unknown_result(reason: &str) {
    warn!(
        reason,
        "cannot test whether the broker sends our own messages back; allow the topics \
         weida-probe/#, or set mqtt.bridge = false if messages arrive twice"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_that_keeps_closing_the_connection_runs_again_only_after_a_reload() {
        let mut probe = EchoProbe::new(1);
        for _ in 0..2 {
            for expected in [ProbeState::Untested, ProbeState::Unknown] {
                let packets = probe.start(PacketId::new(1).unwrap(), Instant::now());
                assert!(packets.is_some());
                probe.connect(true);
                assert_eq!(probe.state(), expected);
            }
            probe.connect(true);
            assert_eq!(probe.state(), ProbeState::Unknown);
            probe.reload();
            assert_eq!(probe.state(), ProbeState::Untested);
        }
    }
}
