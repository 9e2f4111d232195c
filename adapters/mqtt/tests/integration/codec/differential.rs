//! Differential tests against `rmqtt-codec`.
//!
//! It decodes and re-encodes our packets, and the result must decode to the original. This checks
//! both our encoder and our decoder.

use bytes::BytesMut;
use proptest::prelude::*;
use weida_mqtt::codec::{Limits, Packet, Role, Version};

use crate::codec::generators::{any_traffic, connect, receiver_of};
use crate::codec::helpers::{decode_first, decode_with, encode, open_decoder};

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
    fn rmqtt_codec_agrees_on_connect(
        mut packet in prop_oneof![connect(Version::V311), connect(Version::V5)],
    ) {
        let Packet::Connect(connect) = &mut packet else { unreachable!() };
        // An empty client ID without Clean Start is valid in 5.0, but not every codec accepts it.
        connect.clean_start |= connect.client_id.is_empty();
        let version = connect.version;
        let encoded = encode(version, &packet);
        let rmqtt = reencode_with_rmqtt(version, encoded)
            .map_err(|error| TestCaseError::fail(format!("{error}: {packet:?}")))?;
        let read = without_defaults(&decode_first(&rmqtt).unwrap());
        prop_assert_eq!(&read, &without_defaults(&packet));
    }
}
