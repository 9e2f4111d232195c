//! Malformed input that decoders must reject: the vectors in `tests/vectors/rejected.txt`.
//!
//! Each vector has a valid counterpart, which shows that the intended defect causes the error.

use bytes::Bytes;
use weida_core::{FilterError, GuaranteeError};
use weida_protocol::{
    CreditHeader, CursorHeader, DataHeader, DecodeError, Decoded, ErrorHeader, FlowHeader,
    FrameKind, FramePosition, HeadDecoder, Hello, PathRecord, SubscriptionHeader,
    decode_cursor_record, decode_preamble,
};

use crate::vectors::{MAX_HEADER_BYTES, REJECTED, row};

/// Decodes `bytes`, followed by FIN, with the decoder that `decoder` names.
fn decode_with(decoder: &str, bytes: &[u8]) -> Result<(), DecodeError> {
    match decoder {
        "preamble" => decode_preamble(bytes, MAX_HEADER_BYTES).map(|decoded| {
            assert!(matches!(decoded, Decoded::Value { .. }));
        }),
        "uni stream" => decode_stream(FramePosition::Uni, bytes),
        "bidi stream" => decode_stream(FramePosition::Exchange, bytes),
        "DATA" => DataHeader::decode(bytes).map(drop),
        "HELLO" => Hello::decode(bytes).map(drop),
        "SUBSCRIBE" => SubscriptionHeader::decode(bytes).map(drop),
        "ERROR" => ErrorHeader::decode(bytes).map(drop),
        "CREDIT" => CreditHeader::decode(bytes).map(drop),
        "CURSOR" => CursorHeader::decode(bytes).map(drop),
        "FLOW" => FlowHeader::decode(bytes).map(drop),
        "cursor records" => decode_records(bytes, decode_cursor_record),
        "report records" => decode_records(bytes, PathRecord::decode),
        other => panic!("unknown decoder {other:?}"),
    }
}

fn decode_stream(position: FramePosition, bytes: &[u8]) -> Result<(), DecodeError> {
    let mut decoder = HeadDecoder::new(MAX_HEADER_BYTES);
    let Some(head) = decoder.feed(&mut Bytes::copy_from_slice(bytes))? else {
        return decoder.at_fin();
    };
    head.kind.check_position(position)?;
    if head.kind == FrameKind::Data {
        DataHeader::decode(&head.header)?.initiating_endpoint()?;
    }
    Ok(())
}

fn decode_records<T>(
    mut bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<Decoded<T>, DecodeError>,
) -> Result<(), DecodeError> {
    while !bytes.is_empty() {
        match decode(bytes)? {
            Decoded::Value { consumed, .. } => bytes = &bytes[consumed..],
            Decoded::NeedMore(_) => return Err(DecodeError::EndInsideRecord),
        }
    }
    Ok(())
}

macro_rules! rejected {
    ($($name:ident $id:literal $error:expr;)*) => {$(
        #[test]
        fn $name() {
            let vector = row(REJECTED, $id);
            let [bad, good] = &vector.bytes[..] else { panic!("a bad and a good column") };
            assert_eq!(decode_with(vector.decoder, good), Ok(()), "the counterpart is valid");
            assert_eq!(decode_with(vector.decoder, bad), Err($error));
        }
    )*};
}

use DecodeError as E;

rejected! {
    r1 "R1" E::BadMagic { got: 0x58 };
    r2 "R2" E::UnknownKind { kind: 9 };
    r3 "R3" E::UnknownKind { kind: 255 };
    r4 "R4" E::HeaderTooLarge { header_bytes: 16_385, max_bytes: 16_384 };
    r5 "R5" E::EndInsidePreamble;
    r6 "R6" E::NotAMap;
    r7 "R7" E::NotAMap;
    r8 "R8" E::Indefinite;
    r9 "R9" E::UnorderedKey { key: 0 };
    r10 "R10" E::DuplicateKey { key: 0 };
    r11 "R11" E::NonUintKey;
    r12 "R12" E::NonUintKey;
    r13 "R13" E::WrongType { key: 0 };
    r14 "R14" E::WrongType { key: 0 };
    r15 "R15" E::WrongType { key: 1 };
    r16 "R16" E::WrongType { key: 1 };
    r17 "R17" E::WrongType { key: 1 };
    r18 "R18" E::NotUtf8 { key: 0 };
    r19 "R19" E::Indefinite;
    r20 "R20" E::TrailingBytes { bytes: 1 };
    r21 "R21" E::Truncated;
    r22 "R22" E::Truncated;
    r23 "R23" E::StringTooLong { key: 0, got_bytes: 513, max_bytes: 512 };
    r24 "R24" E::StringTooLong { key: 2, got_bytes: 257, max_bytes: 256 };
    r25 "R25" E::StringTooLong { key: 3, got_bytes: 129, max_bytes: 128 };
    r26 "R26" E::StringTooLong { key: 4, got_bytes: 513, max_bytes: 512 };
    r27 "R27" E::StringTooLong { key: 5, got_bytes: 257, max_bytes: 256 };
    r28 "R28" E::ProducerLength { got_bytes: 31 };
    r29 "R29" E::UnknownLevel { dimension: "achieved", value: 6 };
    r30 "R30" E::ReportWithoutId;
    r31 "R31" E::IdWithoutReport { report_id: 1 };
    r32 "R32" E::LevelNotAscending { level: 2 };
    r33 "R33" E::ReservedLevel { level: 15 };
    r34 "R34" E::ListTooLong { key: 10, got: 17, max: 16 };
    r35 "R35" E::UnknownLevel { dimension: "report_mode", value: 2 };
    r36 "R36" E::LayerTooHigh { layer: 16 };
    r37 "R37" E::LayerWithoutSegment { layer: 1 };
    r38 "R38" E::ForbiddenItem { initial: 0xC0 };
    r39 "R39" E::ForbiddenItem { initial: 0xF9 };
    r40 "R40" E::ForbiddenItem { initial: 0xF0 };
    r41 "R41" E::Indefinite;
    r42 "R42" E::DepthExceeded { max: 8 };
    r43 "R43" E::MissingKey { key: 0 };
    r44 "R44" E::MisplacedKind { kind: 2 };
    r45 "R45" E::MisplacedKind { kind: 3 };
    r46 "R46" E::MissingKey { key: 4 };
    r47 "R47" E::WrongType { key: 0 };
    r48 "R48" E::ListTooLong { key: 3, got: 65, max: 64 };
    r49 "R49" E::UnknownLevel { dimension: "ordering", value: 9 };
    r50 "R50" E::InvalidGuarantees(GuaranteeError::DurabilityWithoutStore);
    r51 "R51" E::InvalidGuarantees(GuaranteeError::TooFewReplicas { replicas: 1 });
    r52 "R52" E::InvalidGuarantees(GuaranteeError::WindowMissing);
    r53 "R53" E::InvalidGuarantees(GuaranteeError::WindowWithoutBound);
    r54 "R54" E::UnknownLevel { dimension: "control_isolated", value: 2 };
    r55 "R55" E::RequiredExceedsOffered;
    r56 "R56" E::RequiredExceedsOffered;
    r57 "R57" E::MissingKey { key: 1 };
    r58 "R58" E::InvalidFilter(FilterError::WildcardNotAlone { segment: 0 });
    r59 "R59" E::InvalidFilter(FilterError::RestNotLast { segment: 1 });
    r60 "R60" E::InvalidFilter(FilterError::WildcardNotAlone { segment: 0 });
    r61 "R61" E::StringTooLong { key: 1, got_bytes: 257, max_bytes: 256 };
    r62 "R62" E::LayerTooHigh { layer: 16 };
    r63 "R63" E::MissingKey { key: 0 };
    r64 "R64" E::MissingKey { key: 2 };
    r65 "R65" E::MissingKey { key: 0 };
    r66 "R66" E::ReservedLevel { level: 6 };
    r67 "R67" E::EndInsideRecord;
    r68 "R68" E::MissingKey { key: 1 };
    r69 "R69" E::RecordTooLong { got_bytes: 257, max_bytes: 256 };
    r70 "R70" E::TrailingBytes { bytes: 2 };
}

/// A truncated preamble is merely incomplete until FIN arrives. A FIN inside the header discards
/// the stream without a violation.
#[test]
fn fin_is_a_violation_only_inside_the_preamble() {
    let truncated = decode_preamble(&row(REJECTED, "R5").bytes[0], MAX_HEADER_BYTES);
    assert_eq!(truncated, Ok(Decoded::NeedMore(2)));
    assert_eq!(
        decode_stream(FramePosition::Uni, &[]),
        Err(E::EndInsidePreamble),
        "an empty stream"
    );
    assert_eq!(
        decode_stream(FramePosition::Uni, &[0x57, 1, 5, 0xA1]),
        Ok(())
    );
}

/// A reply may be an ERROR or a DATA header without a path. On other streams, both are rejected
/// (vectors R43 and R44).
#[test]
fn frame_kinds_are_allowed_by_stream_position() {
    assert!(DataHeader::decode(&[0xA0]).is_ok());
    for kind in FrameKind::ALL {
        let reply = kind.check_position(FramePosition::Reply).is_ok();
        assert_eq!(
            reply,
            matches!(kind, FrameKind::Data | FrameKind::Error),
            "{kind}"
        );
        assert_eq!(
            kind.check_position(FramePosition::Uni).is_ok(),
            kind != FrameKind::Error
        );
        assert_eq!(
            kind.check_position(FramePosition::Exchange).is_ok(),
            kind == FrameKind::Data
        );
    }
}

#[test]
fn violations_convert_to_single_line_protocol_errors() {
    for (id, vector) in crate::vectors::all_rows(REJECTED) {
        let error = decode_with(vector.decoder, &vector.bytes[0]).unwrap_err();
        let text = weida_core::Error::from(error).to_string();
        assert!(
            text.starts_with("protocol violation: ") && !text.contains('\n'),
            "{id}: {text}"
        );
    }
}
