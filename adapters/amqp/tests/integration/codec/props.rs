//! Property tests: values round-trip for any split of reads, and no input causes a panic.

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use weida_amqp::amqp10::codec::{Decoded, Message, Performative, SaslFrame, decode_frame, fuzzing};

use crate::codec::generators::{any_message, any_performative, any_transfer};

const MAX_FRAME_BYTES: usize = 1 << 20;

proptest! {
    #[test]
    fn frames_decode_for_any_split_of_reads(
        performatives in vec(any_performative(), 1..8),
        cuts in vec(1usize..200, 1..40),
    ) {
        let mut wire = BytesMut::new();
        for (index, performative) in performatives.iter().enumerate() {
            performative.encode(u16::try_from(index).unwrap(), &[], &mut wire);
        }
        let mut decoded = Vec::new();
        let mut input = BytesMut::new();
        let mut cuts = cuts.iter().cycle();
        while !wire.is_empty() {
            let cut = (*cuts.next().unwrap()).min(wire.len());
            input.extend_from_slice(&wire.split_to(cut));
            while let Decoded::Frame(frame) = decode_frame(&mut input, MAX_FRAME_BYTES).unwrap() {
                prop_assert_eq!(usize::from(frame.channel), decoded.len());
                let (performative, rest) = Performative::decode(&frame.body).unwrap();
                prop_assert!(rest.is_empty());
                decoded.push(performative);
            }
        }
        prop_assert_eq!(decoded, performatives);
        prop_assert!(input.is_empty());
    }

    #[test]
    fn transfer_payload_is_unchanged(transfer in any_transfer(), part in vec(any::<u8>(), 0..300)) {
        let mut wire = BytesMut::new();
        Performative::Transfer(transfer.clone()).encode(0, &part, &mut wire);
        let Decoded::Frame(frame) = decode_frame(&mut wire, MAX_FRAME_BYTES).unwrap() else {
            panic!("expected a complete frame");
        };
        let (decoded, rest) = Performative::decode(&frame.body).unwrap();
        prop_assert_eq!(decoded, Performative::Transfer(transfer));
        prop_assert_eq!(&*rest, &*part);
    }

    #[test]
    fn messages_round_trip(message in any_message()) {
        let mut wire = BytesMut::new();
        message.encode(&mut wire);
        prop_assert_eq!(Message::decode(&wire.freeze()).unwrap(), message);
    }

    #[test]
    fn random_bytes_do_not_panic(noise in vec(any::<u8>(), 0..400)) {
        let _: Result<_, _> = Performative::decode(&Bytes::from(noise.clone()));
        let _: Result<_, _> = SaslFrame::decode(&Bytes::from(noise.clone()));
        fuzzing::amqp10_message(&noise);
        fuzzing::amqp10_frames(&noise);
    }

    /// Changing one byte of valid input reaches deeper into the decoder than random bytes do.
    #[test]
    fn mutated_message_does_not_panic(
        message in any_message(),
        index in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut wire = BytesMut::new();
        message.encode(&mut wire);
        if !wire.is_empty() {
            let index = index.index(wire.len());
            wire[index] = byte;
        }
        fuzzing::amqp10_message(&wire);
    }

    #[test]
    fn mutated_frame_does_not_panic(
        performative in any_performative(),
        index in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut wire = BytesMut::new();
        performative.encode(0, &[], &mut wire);
        let index = index.index(wire.len());
        wire[index] = byte;
        fuzzing::amqp10_frames(&wire);
    }
}
