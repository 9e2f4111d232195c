//! Discards the payload of an oversized PUBLISH while it is being received.
//!
//! A 3.1.1 peer cannot learn the packet size limit and would resend the message after every
//! disconnect. Decoding only the header allows the message to be identified and acknowledged
//! instead.

use bytes::{Buf, BytesMut};

use super::{PacketType, TopicName, Version, varint};

/// Strips the payloads of oversized PUBLISH packets from a byte stream.
#[derive(Debug, Clone)]
pub(crate) struct PayloadSkipper {
    version: Version,
    max_packet_bytes: usize,
    /// Payload bytes still to discard.
    remaining: usize,
}

/// The result of [`PayloadSkipper::check_next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SizeCheck {
    /// A packet that the decoder should handle unchanged.
    Unchanged,
    /// An oversized PUBLISH whose header is not fully buffered yet.
    Incomplete,
    /// An oversized PUBLISH, removed from the buffer: the packet with an empty payload, and the
    /// original payload size.
    Oversized(BytesMut, usize),
}

impl PayloadSkipper {
    pub(crate) const fn new(version: Version, max_packet_bytes: usize) -> Self {
        Self {
            version,
            max_packet_bytes,
            remaining: 0,
        }
    }

    /// Discards buffered bytes of the current payload. Returns `true` once all of it is discarded.
    pub(crate) fn skip(&mut self, src: &mut BytesMut) -> bool {
        let discarded = self.remaining.min(src.len());
        src.advance(discarded);
        self.remaining = self.remaining.saturating_sub(discarded);
        self.remaining == 0
    }

    /// Inspects the next packet. Call [`skip`](Self::skip) first.
    pub(crate) fn check_next(&mut self, src: &mut BytesMut) -> SizeCheck {
        let Some((&first, rest)) = src.split_first() else {
            return SizeCheck::Unchanged;
        };
        if first >> 4 != PacketType::Publish as u8 {
            return SizeCheck::Unchanged;
        }
        let Ok(Some((body_bytes, length_bytes))) = varint::decode(rest) else {
            return SizeCheck::Unchanged;
        };
        let body_bytes = usize::try_from(body_bytes).unwrap_or(usize::MAX);
        let fixed_bytes = length_bytes.saturating_add(1);
        if body_bytes.saturating_add(fixed_bytes) <= self.max_packet_bytes {
            return SizeCheck::Unchanged;
        }
        let body = src.get(fixed_bytes..).unwrap_or_default();
        let Some(header_bytes) = self.variable_header_bytes(first, body) else {
            return SizeCheck::Incomplete;
        };
        // Let the decoder reject a header that exceeds its packet or the limit.
        if header_bytes > body_bytes || header_bytes > self.max_packet_bytes {
            return SizeCheck::Unchanged;
        }
        if body.len() < header_bytes {
            return SizeCheck::Incomplete;
        }
        src.advance(fixed_bytes);
        let header = src.split_to(header_bytes);
        let (length, count) = varint::encode(u32::try_from(header_bytes).unwrap_or_default());
        let mut packet = BytesMut::with_capacity(header_bytes.saturating_add(5));
        packet.extend_from_slice(&[first]);
        packet.extend_from_slice(length.get(..count).unwrap_or_default());
        packet.extend_from_slice(&header);
        self.remaining = body_bytes.saturating_sub(header_bytes);
        SizeCheck::Oversized(packet, self.remaining)
    }

    /// Returns the size of the variable header, or `None` if more bytes are needed. [MQTT5 3.3.2]
    fn variable_header_bytes(&self, first: u8, body: &[u8]) -> Option<usize> {
        let topic_bytes = u16::from_be_bytes(*body.first_chunk()?);
        let mut end = usize::from(topic_bytes).saturating_add(2);
        if first & 0b0110 != 0 {
            end = end.saturating_add(2);
        }
        if !self.version.is_v5() {
            return Some(end);
        }
        match varint::decode(body.get(end..)?) {
            Ok(Some((properties, length_bytes))) => Some(
                end.saturating_add(length_bytes)
                    .saturating_add(usize::try_from(properties).unwrap_or(usize::MAX)),
            ),
            Ok(None) => None,
            // Malformed. The decoder reports the error.
            Err(_) => Some(end.saturating_add(4)),
        }
    }
}

/// Returns the size of the incomplete packet at the front of `src`, with its fixed header.
pub(crate) fn pending_packet_bytes(src: &[u8]) -> Option<usize> {
    let (body_bytes, length_bytes) = varint::decode(src.get(1..)?).ok()??;
    let fixed_bytes = length_bytes.saturating_add(1);
    usize::try_from(body_bytes).ok()?.checked_add(fixed_bytes)
}

/// Returns the topic of the incomplete PUBLISH at the front of `src`, unless it is an alias.
pub(crate) fn pending_topic(src: &[u8]) -> Option<TopicName> {
    let (first, rest) = src.split_first()?;
    if first >> 4 != PacketType::Publish as u8 {
        return None;
    }
    let (_, length_bytes) = varint::decode(rest).ok()??;
    let (length, rest) = rest.get(length_bytes..)?.split_first_chunk()?;
    let topic = std::str::from_utf8(rest.get(..usize::from(u16::from_be_bytes(*length)))?).ok()?;
    if topic.is_empty() {
        return None;
    }
    TopicName::parse(topic).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{
        Decoded, Decoder, Encoder, Limits, Packet, PacketId, Publish, PublishProperties, QoS,
        TopicName, UserProperties, Utf8Bytes,
    };

    fn publish(qos: QoS, payload: usize) -> Publish {
        let mut user_properties = UserProperties::default();
        user_properties.push(&Utf8Bytes::from_static("k"), &Utf8Bytes::from_static("v"));
        let mut properties = PublishProperties::default();
        properties.message.user_properties = user_properties;
        Publish {
            qos,
            packet_id: match qos {
                QoS::AtMostOnce => None,
                QoS::AtLeastOnce | QoS::ExactlyOnce => PacketId::new(7),
            },
            topic: TopicName::parse("a/b").unwrap(),
            payload: vec![b'x'; payload].into(),
            properties,
            ..Publish::default()
        }
    }

    #[test]
    fn oversized_publish_loses_only_its_payload() {
        for version in [Version::V311, Version::V5] {
            for qos in [QoS::AtMostOnce, QoS::ExactlyOnce] {
                let mut large = publish(qos, 300);
                let mut wire = BytesMut::new();
                let encoder = Encoder::new(version);
                let packet = Packet::Publish(large.clone());
                encoder.encode(&packet, &mut wire).unwrap();
                encoder.encode(&Packet::Pingresp, &mut wire).unwrap();
                let mut skipper = PayloadSkipper::new(version, 100);
                let mut src = BytesMut::new();
                let mut headers = Vec::new();
                for byte in wire {
                    src.extend_from_slice(&[byte]);
                    if skipper.skip(&mut src)
                        && let SizeCheck::Oversized(header, payload_bytes) =
                            skipper.check_next(&mut src)
                    {
                        headers.push((header, payload_bytes));
                    }
                }
                assert_eq!(&src[..], b"\xd0\x00");
                let (mut header, payload_bytes) = headers.pop().unwrap();
                assert!(headers.is_empty());
                assert_eq!(payload_bytes, 300);
                let mut decoder = Decoder::client(version, Limits::default());
                large.payload.clear();
                if !version.is_v5() {
                    large.properties = PublishProperties::default();
                }
                let decoded = decoder.decode(&mut header).unwrap();
                assert_eq!(decoded, Decoded::Packet(Packet::Publish(large)));
            }
        }
    }

    #[test]
    fn small_and_non_publish_packets_are_unchanged() {
        let mut skipper = PayloadSkipper::new(Version::V5, 100);
        let mut wire = BytesMut::new();
        let packet = Packet::Publish(publish(QoS::AtMostOnce, 10));
        Encoder::new(Version::V5)
            .encode(&packet, &mut wire)
            .unwrap();
        for mut src in [wire, BytesMut::from(&b"\x90\xff\xff\x7f"[..])] {
            let before = src.clone();
            assert_eq!(skipper.check_next(&mut src), SizeCheck::Unchanged);
            assert_eq!(src, before);
        }
    }
}
