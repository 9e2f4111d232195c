//! Differential tests against two other MQTT codecs.
//!
//! Each decodes and re-encodes our packets, and the result must decode to the original. This checks
//! both our encoder and our decoder.

use std::sync::Arc;

use bytes::BytesMut;
use mqtt_protocol_core::mqtt::packet as core;
use proptest::prelude::*;
use weida_mqtt::codec::{Limits, Packet, PacketType, Role, Version};

use crate::generators::{any_traffic, connect, receiver_of};
use crate::helpers::{decode_first, decode_with, encode, open_decoder};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Decodes and re-encodes a packet with `rmqtt-codec`.
fn reencode_with_rmqtt(version: Version, mut bytes: BytesMut) -> Result<BytesMut, BoxError> {
    use rmqtt_codec::{v3, v5};
    use tokio_util::codec::{Decoder as _, Encoder as _};
    let mut out = BytesMut::new();
    match version {
        Version::V311 => {
            let mut codec = v3::Codec::new(0);
            let (packet, _) = codec.decode(&mut bytes)?.ok_or("incomplete packet")?;
            codec.encode(packet, &mut out)?;
        }
        Version::V5 => {
            let mut codec = v5::Codec::new(0, 0);
            let (packet, _) = codec.decode(&mut bytes)?.ok_or("incomplete packet")?;
            codec.encode(packet, &mut out)?;
        }
    }
    if bytes.is_empty() {
        Ok(out)
    } else {
        Err(format!("{} bytes left", bytes.len()).into())
    }
}

/// Splits a packet into its flags and body, as `mqtt-protocol-core` expects.
fn split_flags_and_body(bytes: &[u8]) -> (u8, &[u8]) {
    let header = 1 + bytes[1..].iter().position(|byte| byte & 0x80 == 0).unwrap() + 1;
    (bytes[0] & 0x0f, &bytes[header..])
}

/// Decodes and re-encodes a packet with `mqtt-protocol-core`.
fn reencode_with_protocol_core(
    version: Version,
    packet: PacketType,
    bytes: &[u8],
) -> Result<Vec<u8>, BoxError> {
    let (flags, body) = split_flags_and_body(bytes);
    macro_rules! relay {
        ($module:ident :: $name:ident) => {{
            let (parsed, taken) =
                core::$module::$name::parse(body).map_err(|error| format!("{error:?}"))?;
            if taken != body.len() {
                return Err(format!("{taken} of {} bytes taken", body.len()).into());
            }
            parsed.to_continuous_buffer()
        }};
    }
    macro_rules! relay_publish {
        ($module:ident) => {{
            let (parsed, _) = core::$module::Publish::parse(flags, Arc::from(body))
                .map_err(|error| format!("{error:?}"))?;
            parsed.to_continuous_buffer()
        }};
    }
    Ok(match (version, packet) {
        (Version::V311, PacketType::Connect) => relay!(v3_1_1::Connect),
        (Version::V311, PacketType::Connack) => relay!(v3_1_1::Connack),
        (Version::V311, PacketType::Publish) => relay_publish!(v3_1_1),
        (Version::V311, PacketType::PubAck) => relay!(v3_1_1::Puback),
        (Version::V311, PacketType::PubRec) => relay!(v3_1_1::Pubrec),
        (Version::V311, PacketType::PubRel) => relay!(v3_1_1::Pubrel),
        (Version::V311, PacketType::PubComp) => relay!(v3_1_1::Pubcomp),
        (Version::V311, PacketType::Subscribe) => relay!(v3_1_1::Subscribe),
        (Version::V311, PacketType::Suback) => relay!(v3_1_1::Suback),
        (Version::V311, PacketType::Unsubscribe) => relay!(v3_1_1::Unsubscribe),
        (Version::V311, PacketType::Unsuback) => relay!(v3_1_1::Unsuback),
        (Version::V311, PacketType::Pingreq) => relay!(v3_1_1::Pingreq),
        (Version::V311, PacketType::Pingresp) => relay!(v3_1_1::Pingresp),
        (Version::V311, PacketType::Disconnect) => relay!(v3_1_1::Disconnect),
        (Version::V311, PacketType::Auth) => return Err("no AUTH in 3.1.1".into()),
        (Version::V5, PacketType::Connect) => relay!(v5_0::Connect),
        (Version::V5, PacketType::Connack) => relay!(v5_0::Connack),
        (Version::V5, PacketType::Publish) => relay_publish!(v5_0),
        (Version::V5, PacketType::PubAck) => relay!(v5_0::Puback),
        (Version::V5, PacketType::PubRec) => relay!(v5_0::Pubrec),
        (Version::V5, PacketType::PubRel) => relay!(v5_0::Pubrel),
        (Version::V5, PacketType::PubComp) => relay!(v5_0::Pubcomp),
        (Version::V5, PacketType::Subscribe) => relay!(v5_0::Subscribe),
        (Version::V5, PacketType::Suback) => relay!(v5_0::Suback),
        (Version::V5, PacketType::Unsubscribe) => relay!(v5_0::Unsubscribe),
        (Version::V5, PacketType::Unsuback) => relay!(v5_0::Unsuback),
        (Version::V5, PacketType::Pingreq) => relay!(v5_0::Pingreq),
        (Version::V5, PacketType::Pingresp) => relay!(v5_0::Pingresp),
        (Version::V5, PacketType::Disconnect) => relay!(v5_0::Disconnect),
        (Version::V5, PacketType::Auth) => relay!(v5_0::Auth),
    })
}

/// Removes properties that have their default value, which `rmqtt-codec` omits.
fn without_defaults(packet: &Packet) -> Packet {
    let mut packet = packet.clone();
    let clear_if_default =
        |flag: &mut Option<bool>, default: bool| *flag = flag.filter(|f| *f != default);
    match &mut packet {
        Packet::Publish(publish) => {
            clear_if_default(&mut publish.properties.message.payload_is_utf8, false)
        }
        Packet::Connect(connect) => {
            if let Some(will) = &mut connect.will {
                clear_if_default(&mut will.properties.message.payload_is_utf8, false);
            }
            let properties = &mut connect.properties;
            clear_if_default(&mut properties.request_response_information, false);
            clear_if_default(&mut properties.request_problem_information, true);
            properties.session_expiry_secs = properties.session_expiry_secs.filter(|s| *s != 0);
            properties.topic_alias_maximum = properties.topic_alias_maximum.filter(|m| *m != 0);
            properties.receive_maximum = properties.receive_maximum.filter(|m| m.get() != u16::MAX);
        }
        Packet::Connack(connack) => {
            let properties = &mut connack.properties;
            clear_if_default(&mut properties.retain_available, true);
            clear_if_default(&mut properties.wildcard_subscription_available, true);
            clear_if_default(&mut properties.subscription_id_available, true);
            clear_if_default(&mut properties.shared_subscription_available, true);
            properties.topic_alias_maximum = properties.topic_alias_maximum.filter(|m| *m != 0);
            properties.receive_maximum = properties.receive_maximum.filter(|m| m.get() != u16::MAX);
        }
        _ => {}
    }
    packet
}

fn read_back(version: Version, sender: Role, bytes: &[u8]) -> Packet {
    let decoder = open_decoder(receiver_of(sender), version, Limits::default());
    decode_with(decoder, bytes).unwrap()
}

proptest! {
    #[test]
    fn rmqtt_codec_agrees((version, sender, packets) in any_traffic(3)) {
        for packet in packets {
            let reencoded = reencode_with_rmqtt(version, encode(version, &packet))
                .map_err(|error| TestCaseError::fail(format!("{error}: {packet:?}")))?;
            let read = without_defaults(&read_back(version, sender, &reencoded));
            prop_assert_eq!(read, without_defaults(&packet));
        }
    }

    #[test]
    fn mqtt_protocol_core_agrees((version, sender, packets) in any_traffic(3)) {
        for packet in packets {
            let encoded = encode(version, &packet);
            let reencoded = reencode_with_protocol_core(version, packet.packet_type(), &encoded)
                .map_err(|error| TestCaseError::fail(format!("{error}: {packet:?}")))?;
            prop_assert_eq!(read_back(version, sender, &reencoded), packet);
        }
    }

    #[test]
    fn both_codecs_agree_on_connect(
        mut packet in prop_oneof![connect(Version::V311), connect(Version::V5)],
    ) {
        let Packet::Connect(connect) = &mut packet else { unreachable!() };
        // An empty client ID without Clean Start is valid in 5.0, but one of the codecs rejects it.
        connect.clean_start |= connect.client_id.is_empty();
        let version = connect.version;
        let encoded = encode(version, &packet);
        let rmqtt = reencode_with_rmqtt(version, encoded.clone())
            .map_err(|error| TestCaseError::fail(format!("{error}: {packet:?}")))?;
        let read = without_defaults(&decode_first(&rmqtt).unwrap());
        prop_assert_eq!(&read, &without_defaults(&packet));
        let core = reencode_with_protocol_core(version, PacketType::Connect, &encoded)
            .map_err(|error| TestCaseError::fail(format!("{error}: {packet:?}")))?;
        prop_assert_eq!(&decode_first(&core).unwrap(), &packet);
    }
}
