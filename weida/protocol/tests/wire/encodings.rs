//! Canonical encodings: the vectors in `tests/vectors/encodings.txt`.

use weida_core::{
    Acknowledgement, CursorLevel, Deduplication, ErrorCode, Fingerprint, GuaranteeSet,
    OrderingMode, ReportMode,
};
use weida_protocol::{
    CreditHeader, CursorHeader, CursorRecord, DataHeader, DecodeError, Decoded, ErrorHeader,
    FlowHeader, FrameKind, Hello, PathRecord, ReportHead, SubscriptionHeader, decode_cursor_record,
    encode_cursor_record, flow_prefix, split_flow_datagram,
};

use crate::vectors::{ENCODINGS, check_frame, row};

/// Generates one test per vector, which encodes the given header and decodes it again.
macro_rules! golden {
    ($($name:ident $id:literal $kind:ident $header:ty = $value:expr;)*) => {$(
        #[test]
        fn $name() {
            let vector = row(ENCODINGS, $id);
            assert_eq!(vector.decoder, "frame");
            let value: $header = $value;
            check_frame(&vector.bytes[0], FrameKind::$kind, &value, |bytes| {
                let decoded = <$header>::decode(bytes)?;
                assert_eq!(decoded, value);
                Ok(())
            });
        }
    )*};
}

golden! {
    g1 "G1" Hello Hello = Hello::v0(16_384, 1024);
    g2 "G2" Hello Hello = Hello::v0(16_384, 2048);
    g3 "G3" Hello Hello = Hello { capabilities: vec![1], ..Hello::v0(16_384, 2048) };
    g4 "G4" Hello Hello = Hello { capabilities: vec![1, 2], ..Hello::v0(16_384, 2048) };
    g5 "G5" Hello Hello = hello_with(gap_detection(), 1024);
    g6 "G6" Hello Hello = hello_with(gap_detection_with_dedup(), 2048);
    g7 "G7" Hello Hello = hello_with(GuaranteeSet::CORE, 1024);
    g8 "G8" Data DataHeader<'_> = DataHeader::addressed("/t");
    g9 "G9" Data DataHeader<'_> = DataHeader::reply();
    g10 "G10" Data DataHeader<'_> =
        DataHeader { achieved: Some(Acknowledgement::Accepted), ..DataHeader::reply() };
    g11 "G11" Data DataHeader<'_> = DataHeader {
        content_len: Some(5),
        content_type: Some("text/plain"),
        traceparent: Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
        tracestate: Some("a=b"),
        topic: Some("px.eur"),
        ..DataHeader::addressed("/md")
    };
    g12 "G12" Data DataHeader<'_> =
        DataHeader { topic: Some("px.eur"), ..DataHeader::addressed("/md") };
    g13 "G13" Data DataHeader<'_> = DataHeader {
        content_len: Some(4),
        topic: Some("px.eur"),
        sequence: Some(300),
        ..DataHeader::addressed("/md")
    };
    g14 "G14" Data DataHeader<'_> =
        DataHeader { sequence: Some(1), ..DataHeader::addressed("/t") };
    g15 "G15" Data DataHeader<'_> =
        DataHeader { sequence: Some(u64::MAX), ..DataHeader::addressed("/t") };
    g16 "G16" Data DataHeader<'_> = DataHeader {
        sequence: Some(1),
        producer: Some(*Fingerprint::of_spki(b"test").as_bytes()),
        ..DataHeader::addressed("/t")
    };
    g17 "G17" Data DataHeader<'_> = DataHeader {
        report_id: Some(1),
        report: vec![Acknowledgement::Accepted.into()],
        ..DataHeader::addressed("/t")
    };
    g18 "G18" Data DataHeader<'_> = DataHeader {
        report_id: Some(1),
        report: vec![Acknowledgement::Stored.into(), CursorLevel::Application(17)],
        report_mode: ReportMode::FinalOnly,
        ..DataHeader::addressed("/t")
    };
    g19 "G19" Data DataHeader<'_> =
        DataHeader { segment: Some(5), ..DataHeader::addressed("/t") };
    g20 "G20" Data DataHeader<'_> =
        DataHeader { segment: Some(5), layer: 2, ..DataHeader::addressed("/t") };
    g21 "G21" Data DataHeader<'_> =
        DataHeader { topic: Some("dose/Ä.*"), ..DataHeader::addressed("/md") };
    g22 "G22" Error ErrorHeader<'_> = ErrorHeader::new(ErrorCode::UnknownEndpoint);
    g23 "G23" Error ErrorHeader<'_> =
        ErrorHeader { message: Some("no"), ..ErrorHeader::new(ErrorCode::Rejected) };
    g24 "G24" Error ErrorHeader<'_> = ErrorHeader::new(ErrorCode::Unsupported);
    g25 "G25" Error ErrorHeader<'_> = ErrorHeader::new(ErrorCode::NoReply);
    g26 "G26" Subscribe SubscriptionHeader<'_> = SubscriptionHeader::new("/md", "px.eur");
    g27 "G27" Subscribe SubscriptionHeader<'_> =
        SubscriptionHeader::new("/md", "sensors.*.temp");
    g28 "G28" Subscribe SubscriptionHeader<'_> = SubscriptionHeader::new("/md", "ctl.#");
    g29 "G29" Subscribe SubscriptionHeader<'_> = SubscriptionHeader::new("/md", "");
    g30 "G30" Subscribe SubscriptionHeader<'_> = SubscriptionHeader::new("/md", "#");
    g31 "G31" Unsubscribe SubscriptionHeader<'_> = SubscriptionHeader::new("/md", "px.eur");
    g32 "G32" Subscribe SubscriptionHeader<'_> =
        SubscriptionHeader { max_age_ms: Some(150), ..SubscriptionHeader::new("/t", "a") };
    g33 "G33" Subscribe SubscriptionHeader<'_> =
        SubscriptionHeader { max_layer: Some(1), ..SubscriptionHeader::new("/t", "a") };
    g34 "G34" Credit CreditHeader<'_> = CreditHeader::new("/jobs", "px.eur", 5);
    g35 "G35" Credit CreditHeader<'_> = CreditHeader::new("/jobs", "", 0);
    g36 "G36" Cursor CursorHeader = CursorHeader { report_id: 1 };
    g39 "G39" Flow FlowHeader<'_> = FlowHeader::new("/v", 7);
    g40 "G40" Flow FlowHeader<'_> =
        FlowHeader { topic: Some("cam"), ..FlowHeader::new("/v", 0) };
    g43 "G43" Report ReportHead = ReportHead;
}

#[test]
fn encoder_sorts_and_deduplicates_report_levels() {
    let stage = CursorLevel::Application(17);
    let unsorted = DataHeader {
        report_id: Some(1),
        report: vec![stage, Acknowledgement::Stored.into(), stage],
        report_mode: ReportMode::FinalOnly,
        ..DataHeader::addressed("/t")
    };
    let mut frame = Vec::new();
    weida_protocol::encode_frame(FrameKind::Data, &unsorted, &mut frame).unwrap();
    assert_eq!(frame, row(ENCODINGS, "G18").bytes[0]);
}

#[test]
fn unsubscribe_differs_from_subscribe_only_in_kind() {
    let mut subscribe = row(ENCODINGS, "G26").bytes.remove(0);
    subscribe[1] = 4;
    assert_eq!(subscribe, row(ENCODINGS, "G31").bytes[0]);
}

#[test]
fn cursor_record_with_two_byte_offset() {
    check_cursor(
        "G37",
        CursorRecord {
            level: Acknowledgement::Accepted.into(),
            offset: 64,
        },
    );
}

#[test]
fn cursor_record_with_four_byte_offset() {
    check_cursor(
        "G38",
        CursorRecord {
            level: Acknowledgement::Stored.into(),
            offset: 1_000_000,
        },
    );
}

#[test]
fn datagram_with_one_byte_flow_id() {
    check_datagram("G41", 7);
}

#[test]
fn datagram_with_two_byte_flow_id() {
    check_datagram("G42", 64);
}

#[test]
fn path_record() {
    check_record(
        "G44",
        PathRecord {
            rtt_us: 1500,
            cwnd: 12_000,
            sent_packets: 42,
            current_mtu: 1452,
            ..PathRecord::default()
        },
    );
}

#[test]
fn empty_path_record() {
    check_record("G45", PathRecord::default());
}

fn check_cursor(id: &str, record: CursorRecord) {
    let bytes = row(ENCODINGS, id).bytes.remove(0);
    let mut encoded = Vec::new();
    encode_cursor_record(record, &mut encoded).unwrap();
    assert_eq!(encoded, bytes);
    check_record_stream(&bytes, &record, decode_cursor_record);
}

fn check_record(id: &str, record: PathRecord) {
    let bytes = row(ENCODINGS, id).bytes.remove(0);
    let mut encoded = b"before".to_vec();
    record.encode(&mut encoded);
    assert_eq!(encoded, [b"before", &bytes[..]].concat());
    check_record_stream(&bytes, &record, PathRecord::decode);
}

fn check_record_stream<T: PartialEq + std::fmt::Debug + Copy>(
    bytes: &[u8],
    record: &T,
    decode: impl Fn(&[u8]) -> Result<Decoded<T>, DecodeError>,
) {
    let expected = Ok(Decoded::Value {
        value: *record,
        consumed: bytes.len(),
    });
    assert_eq!(decode(bytes), expected);
    assert_eq!(decode(&[bytes, &[0xAA]].concat()), expected);
    for prefix_len in 0..bytes.len() {
        let Ok(Decoded::NeedMore(missing)) = decode(&bytes[..prefix_len]) else {
            panic!("prefix of {prefix_len} bytes is incomplete");
        };
        assert!(
            (1..=bytes.len() - prefix_len).contains(&missing),
            "prefix of {prefix_len}: {missing}"
        );
    }
}

fn check_datagram(id: &str, flow: u64) {
    let bytes = row(ENCODINGS, id).bytes.remove(0);
    let (prefix, len) = flow_prefix(flow).unwrap();
    assert_eq!([&prefix[..len], b"hi"].concat(), bytes);
    assert_eq!(split_flow_datagram(&bytes), Some((flow, &b"hi"[..])));
    for prefix_len in 0..len {
        assert_eq!(
            split_flow_datagram(&bytes[..prefix_len]),
            None,
            "a datagram with a truncated flow ID is dropped"
        );
    }
    assert_eq!(split_flow_datagram(&bytes[..len]), Some((flow, &b""[..])));
    assert_eq!(
        split_flow_datagram(&[&bytes[..], b"!"].concat()),
        Some((flow, &b"hi!"[..]))
    );
}

fn gap_detection() -> GuaranteeSet {
    GuaranteeSet {
        ordering: OrderingMode::PerProducerDetect,
        ..GuaranteeSet::CORE
    }
}

fn gap_detection_with_dedup() -> GuaranteeSet {
    GuaranteeSet {
        deduplication: Deduplication::Bounded,
        dedup_window_ms: Some(60_000),
        ..gap_detection()
    }
}

fn hello_with(set: GuaranteeSet, max_transfers: u64) -> Hello {
    Hello {
        offered: set,
        required: set,
        ..Hello::v0(16_384, max_transfers)
    }
}
