//! Chooses the protocol version of a connection, and whether it uses the extensions of a Mosquitto
//! bridge.
//!
//! | Extension | Effect |
//! | --- | --- |
//! | bridge bit (0x80 of the protocol level) | before MQTT 5: No Local, Retain As Published |
//! | notifications | a retained `1` or `0`, and a will, tell whether the bridge is connected |
//!
//! MQTT cannot negotiate any of these. The client tries the candidates in order of preference, and
//! remembers the one that worked.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_net::{DisconnectKind, longest_transfer};

use super::close_reason::CloseReason;
use crate::codec::{ClientId, ReasonCode, TopicName, Version};
use crate::config::client::Broker;
use crate::config::{BrokerMqtt, VersionChoice};

/// How long a fallback is tried first.
const FALLBACK_TTL: Duration = Duration::from_secs(600);
/// Some brokers close the connection over a CONNECT that they do not understand, but so does a
/// proxy during an outage. A dialect is given up after this many closes.
const CLOSES_IF_UNTRIED: u32 = 2;
const CLOSES_IF_PROVEN: u32 = 16;
/// A connection that the broker ends this soon may have been ended by its notification.
const SHORT_CONNECTION: Duration = Duration::from_secs(2);
/// The most that is added to that for the data in front of the broker's close.
const MAX_CLOSE_DELAY: Duration = Duration::from_secs(60);
/// Notifications are given up after this many short connections in a row.
const MAX_SHORT_CONNECTIONS: u8 = 2;

/// The protocol of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Dialect {
    /// Never `Auto`.
    version: VersionChoice,
    pub(super) is_bridge: bool,
    notifies: bool,
}

/// A retained message that tells whether the gateway is connected.
#[derive(Debug, Clone)]
pub(super) struct StateMessage {
    pub(super) topic: TopicName,
    pub(super) connected: &'static [u8],
    pub(super) disconnected: &'static [u8],
}

impl Dialect {
    /// Returns the dialects that the configuration allows, best first. There is at least one.
    pub(super) fn candidates(broker: &Broker) -> Vec<Self> {
        let mqtt = broker.mqtt();
        let versions = [VersionChoice::V5, VersionChoice::V311, VersionChoice::V31];
        let is_allowed = |version: &_| [VersionChoice::Auto, *version].contains(&mqtt.version);
        let mut candidates = Vec::new();
        for version in versions.into_iter().filter(is_allowed) {
            let may_bridge = version != VersionChoice::V5 && mqtt.bridge == Some(true);
            for (is_bridge, notifies) in
                [(true, true), (true, false), (false, true), (false, false)]
            {
                // A connection has only one will.
                let may_notify = mqtt.availability.is_none()
                    && (mqtt.notifications)
                        .unwrap_or_else(|| is_bridge || mqtt.notification_topic.is_some());
                if (may_bridge || !is_bridge) && (may_notify || !notifies) {
                    candidates.push(Self {
                        version,
                        is_bridge,
                        notifies,
                    });
                }
            }
        }
        candidates
    }

    /// Returns the version of the packets. Apart from CONNECT, MQTT 3.1 has those of 3.1.1.
    pub(super) fn version(self) -> Version {
        if self.version == VersionChoice::V5 {
            Version::V5
        } else {
            Version::V311
        }
    }

    /// Returns whether this is MQTT 3.1.
    pub(super) fn is_legacy(self) -> bool {
        self.version == VersionChoice::V31
    }

    /// Returns whether this is a version of the standard, without extensions.
    pub(super) const fn is_plain(self) -> bool {
        !self.is_bridge && !self.notifies
    }

    /// Returns the version as the status shows it.
    pub(super) const fn name(self) -> &'static str {
        match self.version {
            VersionChoice::Auto | VersionChoice::V5 => "5",
            VersionChoice::V311 => "3.1.1",
            VersionChoice::V31 => "3.1",
        }
    }

    /// Returns whether the broker is asked not to send our own messages back.
    pub(super) fn has_no_local(self, mqtt: &BrokerMqtt) -> bool {
        self.is_bridge || (self.version().is_v5() && mqtt.no_local)
    }

    /// Returns whether the broker is asked to keep the RETAIN flag of live messages.
    pub(super) fn has_retain_as_published(self) -> bool {
        self.is_bridge || self.version().is_v5()
    }

    /// Returns the availability message or the notification of a connection, if it has one.
    pub(super) fn state_message(self, mqtt: &BrokerMqtt, id: &ClientId) -> Option<StateMessage> {
        let default = || format!("$SYS/broker/connection/{}/state", id.as_str());
        let (topic, connected, disconnected) = match &mqtt.availability {
            Some(topic) => (topic.clone(), "online", "offline"),
            None if self.notifies => {
                let topic = mqtt.notification_topic.clone();
                (topic.unwrap_or_else(default), "1", "0")
            }
            None => return None,
        };
        Some(StateMessage {
            topic: TopicName::parse(&topic).ok()?,
            connected: connected.as_bytes(),
            disconnected: disconnected.as_bytes(),
        })
    }
}

/// The search for a dialect that the broker accepts.
#[derive(Debug, Default)]
pub(super) struct Negotiation {
    /// The dialect of the next attempt, because the broker did not accept the last one.
    fallback: Option<Dialect>,
    /// The dialect of the last connection, and until when it is tried first.
    proven: Option<(Dialect, Instant)>,
    /// Attempts that were closed without a CONNACK since the last connection.
    closes: u32,
    short_connections: u8,
}

impl Negotiation {
    /// Returns the dialect for the next attempt.
    pub(super) fn next(&mut self, candidates: &[Dialect], now: Instant) -> Dialect {
        let proven = self.proven.filter(|(_, until)| now < *until);
        let preferred = self
            .fallback
            .take()
            .or_else(|| proven.map(|(dialect, _)| dialect));
        let preferred = preferred.filter(|dialect| candidates.contains(dialect));
        preferred.unwrap_or(candidates[0])
    }

    /// Makes the next attempt start with the best candidate, because the candidates have changed.
    pub(super) fn restart(&mut self) {
        *self = Self::default();
    }

    /// Records a failed handshake. Returns whether another dialect should be tried at once.
    pub(super) fn failed(
        &mut self,
        candidates: &[Dialect],
        dialect: Dialect,
        reason: &CloseReason,
    ) -> bool {
        let is_proven = self.proven.is_some_and(|(proven, _)| proven == dialect);
        let is_rejected = if reason.kind == DisconnectKind::Handshake {
            self.closes = self.closes.saturating_add(1);
            let needed = if is_proven {
                CLOSES_IF_PROVEN
            } else {
                CLOSES_IF_UNTRIED
            };
            self.closes >= needed
        } else if reason.code == Some(ReasonCode::UnsupportedProtocolVersion) {
            true
        } else if is_proven || !is_objection(reason) {
            false
        } else {
            // Brokers have no common code for the extensions. An ACL may deny the will.
            dialect.notifies || (dialect.is_bridge && !reason.is_login_rejected())
        };
        if is_rejected {
            let mut rest = candidates.iter().skip_while(|other| **other != dialect);
            self.fallback = rest.nth(1).copied();
            // The broker may have been replaced with one that needs a better dialect.
            self.proven.take_if(|_| is_proven);
        }
        self.fallback.is_some()
    }

    /// Records an accepted connection.
    pub(super) fn connected(&mut self, dialect: Dialect, now: Instant) {
        self.proven = Some((dialect, now + FALLBACK_TTL));
        self.closes = 0;
    }

    /// Records the end of a connection.
    ///
    /// Delivered messages do not clear the notification of suspicion, because a broker may send
    /// its queue, and handle further packets, before it closes the connection. On a slow line, the
    /// close also waits behind the `received_bytes`.
    pub(super) fn disconnected(
        &mut self,
        dialect: Dialect,
        reason: &CloseReason,
        duration: Duration,
        received_bytes: u64,
    ) {
        let transfer_time = longest_transfer(usize::try_from(received_bytes).unwrap_or(usize::MAX));
        let limit = SHORT_CONNECTION + transfer_time.min(MAX_CLOSE_DELAY);
        let is_short = dialect.notifies && reason.may_be_caused_by_message() && duration < limit;
        self.short_connections = if is_short {
            self.short_connections + 1
        } else {
            0
        };
        if self.short_connections == MAX_SHORT_CONNECTIONS {
            warn!("broker closes the connection after its notification, connecting without one");
            self.short_connections = 0;
            if let Some((proven, _)) = &mut self.proven {
                proven.notifies = false;
            }
        }
    }
}

/// Returns whether the broker objected to the content of CONNECT.
fn is_objection(reason: &CloseReason) -> bool {
    reason.may_be_caused_by_message() || reason.kind == DisconnectKind::ProtocolError
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn notification_is_suspected_of_a_close_that_waited_behind_messages() {
        let dialect = Dialect {
            version: VersionChoice::V311,
            is_bridge: true,
            notifies: true,
        };
        for (seconds, received_bytes, keeps_notifying) in [
            (1, 10, false),
            (10, 10, true),
            (10, 80_000, false),
            (600, 1 << 30, true),
        ] {
            let mut negotiation = Negotiation::default();
            for _ in 0..MAX_SHORT_CONNECTIONS {
                negotiation.connected(dialect, Instant::now());
                let duration = Duration::from_secs(seconds);
                negotiation.disconnected(dialect, &CloseReason::LOST, duration, received_bytes);
            }
            let (proven, _) = negotiation.proven.unwrap();
            assert_eq!(proven.notifies, keeps_notifying, "{seconds} s");
        }
    }
}
