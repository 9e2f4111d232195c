//! Laws: what is written is read, however reads split, and no bytes at all make a panic.

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use weida_amqp::amqp10::codec::{Decoded, Message, Performative, SaslFrame, decode_frame, fuzzing};

use crate::generators::{any_message, any_performative, any_transfer};

const MOST: usize = 1 << 20;

proptest! {
    /// Where reads happen to split is invisible to whoever reads frames.
    #[test]
    fn chunking_is_invisible(
        performatives in vec(any_performative(), 1..8),
        cuts in vec(1usize..200, 1..40),
    ) {
        let mut wire = BytesMut::new();
        for (at, performative) in performatives.iter().enumerate() {
            performative.encode(u16::try_from(at).unwrap(), &[], &mut wire);
        }
        let (mut seen, mut input) = (Vec::new(), BytesMut::new());
        let mut cuts = cuts.iter().cycle();
        while !wire.is_empty() {
            let cut = (*cuts.next().unwrap()).min(wire.len());
            input.extend_from_slice(&wire.split_to(cut));
            while let Decoded::Frame(frame) = decode_frame(&mut input, MOST).unwrap() {
                prop_assert_eq!(usize::from(frame.channel), seen.len());
                let (performative, rest) = Performative::decode(&frame.body).unwrap();
                prop_assert!(rest.is_empty());
                seen.push(performative);
            }
        }
        prop_assert_eq!(seen, performatives);
        prop_assert!(input.is_empty());
    }

    /// A part of a message stands behind its transfer, untouched.
    #[test]
    fn a_transfer_and_its_payload(transfer in any_transfer(), part in vec(any::<u8>(), 0..300)) {
        let mut wire = BytesMut::new();
        Performative::Transfer(transfer.clone()).encode(0, &part, &mut wire);
        let Decoded::Frame(frame) = decode_frame(&mut wire, MOST).unwrap() else {
            panic!("expected a complete frame");
        };
        let (found, rest) = Performative::decode(&frame.body).unwrap();
        prop_assert_eq!(found, Performative::Transfer(transfer));
        prop_assert_eq!(&*rest, &*part);
    }

    #[test]
    fn messages_come_back(message in any_message()) {
        let mut wire = BytesMut::new();
        message.encode(&mut wire);
        prop_assert_eq!(Message::decode(&wire.freeze()).unwrap(), message);
    }

    /// [amqp 17]
    #[test]
    fn amqp_17_no_bytes_make_a_panic(noise in vec(any::<u8>(), 0..400)) {
        let _: Result<_, _> = Performative::decode(&Bytes::from(noise.clone()));
        let _: Result<_, _> = SaslFrame::decode(&Bytes::from(noise.clone()));
        fuzzing::amqp10_message(&noise);
        fuzzing::amqp10_frames(&noise);
    }

    /// Nearly right is the harder test: one byte of something valid differs.
    #[test]
    fn amqp_17_no_changed_byte_makes_a_panic(
        message in any_message(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut wire = BytesMut::new();
        message.encode(&mut wire);
        if !wire.is_empty() {
            let at = at.index(wire.len());
            wire[at] = byte;
        }
        fuzzing::amqp10_message(&wire);
    }

    #[test]
    fn amqp_17_no_changed_byte_of_a_frame_makes_a_panic(
        performative in any_performative(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut wire = BytesMut::new();
        performative.encode(0, &[], &mut wire);
        let at = at.index(wire.len());
        wire[at] = byte;
        fuzzing::amqp10_frames(&wire);
    }
}
