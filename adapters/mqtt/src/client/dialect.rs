//! Chooses the protocol version of a connection, its session expiry, and whether it uses the
//! extensions of a Mosquitto bridge.
//!
//! | Extension | Effect |
//! | --- | --- |
//! | bridge bit (0x80 of the protocol level) | before MQTT 5: No Local, Retain As Published |
//! | notifications | a retained `1` or `0`, and a will, tell whether the bridge is connected |
//!
//! MQTT cannot negotiate any of these. The client tries the candidates in order of preference, and
//! remembers the one that worked.
//!
//! Some brokers refuse a CONNECT by closing the connection, but so does a proxy during an outage.
//! A fallback that is accepted after such an ambiguous failure only shows that the broker is up
//! now. The client disconnects and starts over, and uses the fallback if it gets the same result.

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
/// The next dialect is tried after this many closes without a CONNACK.
const CLOSES_IF_UNTRIED: u32 = 2;
const CLOSES_IF_PROVEN: u32 = 16;
/// How often the best dialect is retried while a fallback is being confirmed. A load balancer may
/// send some of the attempts to a server that is still down.
const CONFIRMATION_RETRIES: u8 = 2;
/// The delay before each attempt of a confirmation.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(100);
const HOUR_SECS: u32 = 3600;
/// The session expiries to offer a broker that refuses a longer one instead of lowering it. Zero is
/// not among them, because it would delete the backlog of an existing session.
const SHORTER_EXPIRIES_SECS: [u32; 4] = [7 * 24 * HOUR_SECS, 24 * HOUR_SECS, HOUR_SECS, 60];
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
    /// The Session Expiry Interval. It is zero before MQTT 5, and for a clean session.
    pub(super) expiry_secs: u32,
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
    pub(super) fn candidates(broker: &Broker, expiry_secs: u32) -> Vec<Self> {
        let mqtt = broker.mqtt();
        let shorter = SHORTER_EXPIRIES_SECS
            .into_iter()
            .filter(|secs| *secs < expiry_secs);
        let versions = std::iter::once(expiry_secs)
            .chain(shorter)
            .map(|secs| (VersionChoice::V5, secs))
            .chain([(VersionChoice::V311, 0), (VersionChoice::V31, 0)])
            .filter(|(version, _)| [VersionChoice::Auto, *version].contains(&mqtt.version));
        let mut candidates = Vec::new();
        for (version, expiry_secs) in versions {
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
                        expiry_secs,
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

/// One CONNECT, with the results of those that directly preceded it.
#[derive(Debug, Clone, Copy)]
pub(super) struct DialectAttempt {
    pub(super) dialect: Dialect,
    /// Whether a better dialect failed in a way that an outage would explain too.
    is_ambiguous: bool,
    /// The fallback that the broker has just accepted, and that is being confirmed.
    confirms: Option<Dialect>,
    /// How often an ambiguous failure is retried with the same dialect.
    retries: u8,
}

impl DialectAttempt {
    const fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            is_ambiguous: false,
            confirms: None,
            retries: 0,
        }
    }

    /// Returns how long to wait before dialling.
    pub(super) fn delay(self) -> Option<Duration> {
        self.confirms.is_some().then_some(CONFIRMATION_DELAY)
    }
}

/// The search for a dialect that the broker accepts.
#[derive(Debug, Default)]
pub(super) struct Negotiation {
    /// The attempt that continues the search.
    pending: Option<DialectAttempt>,
    /// The dialect of the last connection, and until when it is tried first.
    proven: Option<(Dialect, Instant)>,
    /// Attempts that were closed without a CONNACK since the last connection.
    closes: u32,
    short_connections: u8,
}

impl Negotiation {
    /// Returns the next attempt. The search starts over unless its result is recorded.
    pub(super) fn next(&mut self, candidates: &[Dialect], now: Instant) -> DialectAttempt {
        let proven = self.proven.filter(|(_, until)| now < *until);
        let proven = proven.map(|(dialect, _)| DialectAttempt::new(dialect));
        let preferred = self.pending.take().or(proven);
        let preferred = preferred.filter(|attempt| candidates.contains(&attempt.dialect));
        preferred.unwrap_or_else(|| DialectAttempt::new(candidates[0]))
    }

    /// Forgets a fallback, because the next attempt goes to another server.
    pub(super) fn forget_fallback(&mut self, candidates: &[Dialect]) {
        self.proven.take_if(|(proven, _)| *proven != candidates[0]);
    }

    /// Makes the next attempt start with the best candidate, because the candidates have changed.
    pub(super) fn restart(&mut self) {
        *self = Self::default();
    }

    fn is_proven(&self, dialect: Dialect) -> bool {
        self.proven.is_some_and(|(proven, _)| proven == dialect)
    }

    /// Records a failed handshake. Returns whether the next attempt should follow at once.
    pub(super) fn failed(
        &mut self,
        candidates: &[Dialect],
        attempt: DialectAttempt,
        reason: &CloseReason,
    ) -> bool {
        let dialect = attempt.dialect;
        let is_proven = self.is_proven(dialect);
        let mut rest = candidates
            .iter()
            .skip_while(|other| **other != dialect)
            .skip(1);
        let is_shorter = |other: &Dialect| (1..dialect.expiry_secs).contains(&other.expiry_secs);
        // Brokers have no common code for the extensions. An ACL may deny the will.
        let may_be_extension = is_objection(reason)
            && (dialect.notifies || (dialect.is_bridge && !reason.is_login_rejected()));
        let (fallback, is_ambiguous) = if reason.kind == DisconnectKind::Handshake {
            self.closes = self.closes.saturating_add(1);
            let needed = if is_proven {
                CLOSES_IF_PROVEN
            } else {
                CLOSES_IF_UNTRIED
            };
            if self.closes < needed {
                return false;
            }
            // A broker that returns only briefly must not be left with a session about to expire.
            let is_safe = |other: &&Dialect| !is_shorter(other) || other.expiry_secs >= HOUR_SECS;
            (rest.find(is_safe), true)
        } else if reason.code == Some(ReasonCode::UnsupportedProtocolVersion) {
            (rest.find(|other| !is_shorter(other)), false)
        } else if may_be_extension && !is_proven {
            (rest.next(), false)
        } else if dialect.expiry_secs > 0 && may_concern_expiry(reason) {
            (rest.find(|other| is_shorter(other)), true)
        } else {
            return false;
        };
        // The broker may have been replaced with one that needs a better dialect.
        self.proven.take_if(|_| is_proven);
        self.pending = if is_ambiguous && attempt.retries > 0 {
            Some(DialectAttempt {
                retries: attempt.retries - 1,
                ..attempt
            })
        } else {
            fallback.map(|fallback| DialectAttempt {
                dialect: *fallback,
                is_ambiguous: is_ambiguous || attempt.is_ambiguous,
                ..attempt
            })
        };
        self.pending.is_some()
    }

    /// Records a successful handshake. Returns whether the connection may be used. Otherwise it
    /// must be closed, and the next attempt should follow at once.
    pub(super) fn accepted(&mut self, candidates: &[Dialect], attempt: DialectAttempt) -> bool {
        let dialect = attempt.dialect;
        if !attempt.is_ambiguous || attempt.confirms == Some(dialect) || self.is_proven(dialect) {
            return true;
        }
        self.pending = Some(DialectAttempt {
            confirms: Some(dialect),
            retries: CONFIRMATION_RETRIES,
            ..DialectAttempt::new(candidates[0])
        });
        false
    }

    /// Records a connection that is used.
    pub(super) fn connected(&mut self, dialect: Dialect, now: Instant) {
        // Frequent reconnects must not prolong a fallback.
        self.proven
            .take_if(|(proven, until)| *proven != dialect || *until <= now);
        self.proven.get_or_insert((dialect, now + FALLBACK_TTL));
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

/// Returns whether the broker may have refused the session expiry, for which MQTT has no code.
fn may_concern_expiry(reason: &CloseReason) -> bool {
    if reason.is_login_rejected() {
        // Repeating a wrong password can lock the account.
        let detail = reason.detail.as_deref().unwrap_or_default();
        return detail.to_ascii_lowercase().contains("expiry");
    }
    matches!(
        reason.code,
        Some(
            ReasonCode::UnspecifiedError
                | ReasonCode::MalformedPacket
                | ReasonCode::ProtocolError
                | ReasonCode::ImplementationSpecificError
                | ReasonCode::QuotaExceeded
        )
    )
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
            expiry_secs: 0,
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
