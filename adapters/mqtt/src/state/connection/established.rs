//! Packet handling for a server-side connection after CONNACK.

use std::time::Instant;

use super::super::inflight::{AckEffect, InboundQuota, OutboundWindow, QuotaCheck};
use super::super::{ClientParams, InboundAliases, KeepAlive, OutboundAliases, ServerLimits};
use super::{Event, encoder_for};
use crate::codec::{
    Ack, Encoder, Packet, PacketId, PacketType, Publish, QoS, ReasonCode, Violation,
};

/// State of an established connection.
#[derive(Debug)]
pub(super) struct Established {
    pub(super) peer: ClientParams,
    pub(super) encoder: Encoder,
    pub(super) keep_alive: KeepAlive,
    /// Boxed, because most clients use no aliases.
    pub(super) inbound_aliases: Option<Box<InboundAliases>>,
    pub(super) outbound_aliases: Option<Box<OutboundAliases>>,
    pub(super) quota: InboundQuota,
    pub(super) window: OutboundWindow,
}

impl Established {
    pub(super) fn new(peer: ClientParams, limits: &ServerLimits, now: Instant) -> Self {
        let keep_alive = if peer.keep_alive_secs == 0 && !peer.version.is_v5() {
            KeepAlive::with_idle_max(0, limits.idle_max, now)
        } else {
            KeepAlive::new(peer.keep_alive_secs, now)
        };
        Self {
            peer,
            encoder: encoder_for(&peer),
            keep_alive,
            inbound_aliases: None,
            outbound_aliases: (peer.topic_alias_maximum > 0)
                .then(|| Box::new(OutboundAliases::new(peer.topic_alias_maximum))),
            quota: InboundQuota::default(),
            window: OutboundWindow::new(peer.send_window),
        }
    }

    pub(super) fn on_packet(
        &mut self,
        packet: Packet,
        limits: &ServerLimits,
    ) -> Result<Event, Violation> {
        let packet_type = packet.packet_type();
        match packet {
            Packet::Publish(publish) => self.on_publish(publish, limits),
            Packet::PubAck(ack) => {
                let effect = self.window.on_puback(ack.packet_id);
                Ok(self.ack_event(packet_type, &ack, effect))
            }
            Packet::PubRec(ack) => {
                let effect = self.window.on_pubrec(ack.packet_id, ack.reason);
                Ok(self.ack_event(packet_type, &ack, effect))
            }
            Packet::PubComp(ack) => {
                let effect = self.window.on_pubcomp(ack.packet_id);
                Ok(self.ack_event(packet_type, &ack, effect))
            }
            Packet::PubRel(ack) => Ok(Event::Released {
                packet_id: ack.packet_id,
            }),
            Packet::Subscribe(subscribe) => Ok(Event::Subscribe(subscribe)),
            Packet::Unsubscribe(unsubscribe) => Ok(Event::Unsubscribe(unsubscribe)),
            Packet::Pingreq => Ok(Event::Reply(Packet::Pingresp)),
            Packet::Disconnect(disconnect) => {
                let raised = disconnect
                    .properties
                    .session_expiry_secs
                    .unwrap_or_default()
                    > 0;
                if raised && self.peer.session_expiry_secs == 0 {
                    return Err(Violation::SessionExpiryRaised);
                }
                Ok(Event::Disconnect(disconnect))
            }
            Packet::Auth(auth) => self.peer.check_auth_method(auth).map(Event::Auth),
            Packet::Connect(_) => Err(Violation::SecondConnect),
            Packet::Connack(_) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Pingresp => {
                Err(Violation::WrongDirection {
                    packet: packet_type,
                })
            }
        }
    }

    fn on_publish(
        &mut self,
        mut publish: Publish,
        limits: &ServerLimits,
    ) -> Result<Event, Violation> {
        limits.validate_publish(&publish)?;
        let packet_id = publish.packet_id;
        let resolved = if publish.properties.topic_alias.is_some() {
            let new = || Box::new(InboundAliases::new(limits.topic_alias_maximum));
            let aliases = self.inbound_aliases.get_or_insert_with(new);
            aliases.resolve(&mut publish, |topic| limits.validate_topic(topic))
        } else {
            limits.validate_topic(&publish.topic)
        };
        let validated = resolved.and_then(|()| limits.validate_user_properties(&publish));
        if let Err(violation) = validated {
            return reject(violation, packet_id, publish.qos);
        }
        if let Some(packet_id) = packet_id {
            match self.quota.admit(packet_id, publish.qos) {
                QuotaCheck::New | QuotaCheck::Duplicate => {}
                // 3.1.1 has no error code for a reused identifier, so process the message again.
                QuotaCheck::InUse if !self.peer.version.is_v5() => {}
                QuotaCheck::InUse => {
                    return reject(
                        Violation::PacketIdInUse { packet_id },
                        Some(packet_id),
                        publish.qos,
                    );
                }
            }
        }
        Ok(Event::Publish(publish))
    }

    fn ack_event(&self, packet: PacketType, ack: &Ack, effect: AckEffect) -> Event {
        let packet_id = ack.packet_id;
        match effect {
            AckEffect::Finished => Event::Acknowledged {
                packet,
                packet_id,
                reason: ack.reason,
            },
            AckEffect::SendPubrel => Event::Received { packet_id },
            // Reply to an unknown PUBREC with PUBREL so that the client can free the identifier.
            AckEffect::Unknown if packet == PacketType::PubRec && !ack.reason.is_error() => {
                Event::Reply(Packet::PubRel(Ack::new(
                    packet_id,
                    self.release_reason(false),
                )))
            }
            AckEffect::Unknown => Event::Unmatched { packet, packet_id },
        }
    }

    pub(super) const fn release_reason(&self, known: bool) -> ReasonCode {
        if known || !self.peer.version.is_v5() {
            ReasonCode::Success
        } else {
            ReasonCode::PacketIdentifierNotFound
        }
    }
}

/// Turns a message-scoped violation into an event. Any other violation is returned as an error.
fn reject(violation: Violation, packet_id: Option<PacketId>, qos: QoS) -> Result<Event, Violation> {
    match violation.scope() {
        crate::codec::ViolationScope::Message => Ok(Event::PublishRejected {
            packet_id,
            qos,
            violation,
        }),
        crate::codec::ViolationScope::Subscription | crate::codec::ViolationScope::Connection => {
            Err(violation)
        }
    }
}
