//! Flow control for in-flight QoS 1 and 2 messages, in both directions. [MQTT5 4.3] [MQTT5 4.9]

use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use crate::codec::{PacketId, QoS, ReasonCode};

/// The send window: outgoing QoS 1 and 2 messages that the peer has not completed.
///
/// ```text
/// QoS 1:  begin -> AwaitPuback -- PUBACK ---------------------------------> free
/// QoS 2:  begin -> AwaitPubrec -- PUBREC < 0x80 -> AwaitPubcomp -- PUBCOMP -> free
///                            \--- PUBREC >= 0x80 -------------------------> free
/// ```
///
/// The packet identifier is `1 + seq mod 65535`, so it need not be stored and is stable across
/// restarts. A message waits if its identifier is still in use.
#[derive(Debug, Clone)]
pub struct OutboundWindow {
    /// A non-keyed hasher is safe here because there are only 65 535 possible keys.
    open: FxHashMap<PacketId, Awaiting>,
    window: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaiting {
    Puback,
    Pubrec,
    Pubcomp,
}

/// The send window is full. Wait for an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("send window is full: {in_flight} of {window} messages in flight")]
pub struct WindowFull {
    /// Number of messages in flight.
    pub in_flight: usize,
    /// Size of the window.
    pub window: u16,
}

/// The effect of an acknowledgement on an [`OutboundWindow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckEffect {
    /// The message is complete. Its identifier and send quota are free.
    Finished,
    /// A PUBREC, possibly repeated. Reply with PUBREL.
    SendPubrel,
    /// No message with this identifier expects this packet.
    Unknown,
}

impl OutboundWindow {
    /// Creates a window for `window` messages, the lower of the peer's Receive Maximum and the
    /// local limit.
    #[must_use]
    pub fn new(window: u16) -> Self {
        Self {
            open: FxHashMap::default(),
            window: window.clamp(1, 65_534),
        }
    }

    /// Returns the packet identifier for sequence number `seq`.
    #[must_use]
    pub fn packet_id(seq: u64) -> PacketId {
        let offset = seq.checked_rem(65_535).unwrap_or_default();
        u16::try_from(offset.saturating_add(1))
            .ok()
            .and_then(PacketId::new)
            .expect("1 + (n mod 65535) is between 1 and 65535")
    }

    /// Reserves send quota and `packet_id` for a QoS 1 or 2 message.
    ///
    /// # Errors
    ///
    /// Returns [`WindowFull`] if no quota is left or an older message still uses the identifier.
    pub fn begin(&mut self, packet_id: PacketId, qos: QoS) -> Result<(), WindowFull> {
        let stage = match qos {
            QoS::ExactlyOnce => Awaiting::Pubrec,
            QoS::AtMostOnce | QoS::AtLeastOnce => Awaiting::Puback,
        };
        self.reserve(packet_id, stage)
    }

    /// Reserves send quota for a message whose PUBREC arrived on an earlier connection.
    ///
    /// # Errors
    ///
    /// See [`begin`](Self::begin).
    pub fn resume_released(&mut self, packet_id: PacketId) -> Result<(), WindowFull> {
        self.reserve(packet_id, Awaiting::Pubcomp)
    }

    fn reserve(&mut self, packet_id: PacketId, stage: Awaiting) -> Result<(), WindowFull> {
        let in_flight = self.open.len();
        if in_flight < usize::from(self.window)
            && let Entry::Vacant(entry) = self.open.entry(packet_id)
        {
            entry.insert(stage);
            return Ok(());
        }
        Err(WindowFull {
            in_flight,
            window: self.window,
        })
    }

    /// Frees the quota and identifier of a message that could not be encoded.
    pub fn abandon(&mut self, packet_id: PacketId) {
        self.open.remove(&packet_id);
    }

    /// Handles a PUBACK. Any reason code completes a QoS 1 message.
    pub fn on_puback(&mut self, packet_id: PacketId) -> AckEffect {
        self.finish(packet_id, Awaiting::Puback)
    }

    /// Handles a PUBREC, including a repeated one. An error code completes the message.
    pub fn on_pubrec(&mut self, packet_id: PacketId, reason: ReasonCode) -> AckEffect {
        match self.open.get_mut(&packet_id) {
            Some(stage @ (Awaiting::Pubrec | Awaiting::Pubcomp)) => {
                if reason.is_error() {
                    self.open.remove(&packet_id);
                    return AckEffect::Finished;
                }
                *stage = Awaiting::Pubcomp;
                AckEffect::SendPubrel
            }
            Some(Awaiting::Puback) | None => AckEffect::Unknown,
        }
    }

    /// Handles a PUBCOMP. Any reason code completes a released QoS 2 message.
    pub fn on_pubcomp(&mut self, packet_id: PacketId) -> AckEffect {
        self.finish(packet_id, Awaiting::Pubcomp)
    }

    /// Returns the number of messages in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.open.len()
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.open.shrink_to_fit();
    }

    fn finish(&mut self, packet_id: PacketId, expected: Awaiting) -> AckEffect {
        match self.open.entry(packet_id) {
            Entry::Occupied(entry) if *entry.get() == expected => {
                entry.remove();
                AckEffect::Finished
            }
            _ => AckEffect::Unknown,
        }
    }
}

/// The identifiers of unacknowledged incoming messages.
///
/// The Receive Maximum is not enforced here, because Paho and Mosquitto's bridge ignore it. The
/// driver stops reading from such a peer instead. [MQTT5 3.2.2.3.3]
#[derive(Debug, Clone, Default)]
pub struct InboundQuota {
    open: FxHashMap<PacketId, QoS>,
}

/// The result of checking an incoming QoS 1 or 2 PUBLISH against the [`InboundQuota`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaCheck {
    /// A new message, counted until it is acknowledged.
    New,
    /// A duplicate of a QoS 2 message that is still in flight.
    Duplicate,
    /// The identifier is in use by another message.
    InUse,
}

impl InboundQuota {
    /// Counts a PUBLISH.
    pub fn admit(&mut self, packet_id: PacketId, qos: QoS) -> QuotaCheck {
        match self.open.entry(packet_id) {
            Entry::Occupied(entry) => match (entry.get(), qos) {
                (QoS::ExactlyOnce, QoS::ExactlyOnce) => QuotaCheck::Duplicate,
                _ => QuotaCheck::InUse,
            },
            Entry::Vacant(entry) => {
                entry.insert(qos);
                QuotaCheck::New
            }
        }
    }

    /// Frees the quota of an acknowledged message. Returns `false` if it was not in flight.
    pub fn release(&mut self, packet_id: PacketId) -> bool {
        self.open.remove(&packet_id).is_some()
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.open.shrink_to_fit();
    }

    /// Returns the number of unacknowledged messages.
    #[must_use]
    pub fn open(&self) -> usize {
        self.open.len()
    }
}
