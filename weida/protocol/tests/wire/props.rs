//! Property tests: headers round-trip, and decoding does not depend on read boundaries.

use bytes::{Bytes, BytesMut};
use proptest::{collection::vec, option, prelude::*};
use weida_core::{
    Acknowledgement, Backpressure, CursorLevel, Deduplication, DeliveryLevel, Durability,
    GuaranteeSet, OrderingMode, ReportMode,
};
use weida_protocol::{
    CreditHeader, CursorHeader, CursorRecord, DataHeader, Decoded, ErrorHeader, ExtensionItem,
    ExtensionValue, ExtensionsBuf, FlowHeader, FrameHeader, FrameKind, HeadDecoder, Hello,
    PathRecord, SubscriptionHeader, decode_cursor_record, decode_head, encode_cursor_record,
    encode_frame, fuzzing, negotiate, varint,
};

use crate::vectors::MAX_HEADER_BYTES;

/// Owned storage for the fields that a [`DataHeader`] borrows.
#[derive(Clone, Debug)]
struct OwnedData {
    texts: [Option<String>; 5],
    numbers: [Option<u64>; 3],
    producer: Option<[u8; 32]>,
    achieved: Option<u64>,
    report: Option<(u64, Vec<u64>)>,
    final_only: bool,
    layer: u8,
    extensions: ExtensionsBuf,
}

impl OwnedData {
    fn header(&self) -> DataHeader<'_> {
        let [endpoint, content_type, traceparent, tracestate, topic] =
            self.texts.each_ref().map(Option::as_deref);
        let [content_len, sequence, segment] = self.numbers;
        let (report_id, levels) = self.report.clone().unzip();
        let levels: Vec<_> = levels.unwrap_or_default();
        DataHeader {
            endpoint,
            content_len,
            content_type,
            traceparent,
            tracestate,
            topic,
            sequence,
            producer: self.producer,
            achieved: self.achieved.and_then(Acknowledgement::from_wire),
            report_id,
            report: levels
                .into_iter()
                .map(|level| CursorLevel::from_wire(level).unwrap())
                .collect(),
            report_mode: if self.final_only {
                ReportMode::FinalOnly
            } else {
                ReportMode::Progress
            },
            segment,
            layer: if segment.is_some() { self.layer } else { 0 },
            extensions: self.extensions.as_extensions(),
        }
    }
}

fn text(max: usize) -> impl Strategy<Value = String> {
    ".{0,40}".prop_filter("within the length limit", move |text| text.len() <= max)
}

fn any_filter() -> impl Strategy<Value = String> {
    (vec("(a|Ä|\\*|[a-z0-9]{0,5})", 0..5), any::<bool>()).prop_map(|(mut segments, rest)| {
        if rest {
            segments.push("#".into());
        }
        segments.join(".")
    })
}

fn any_extensions() -> impl Strategy<Value = ExtensionsBuf> {
    let item = prop_oneof![
        any::<u64>().prop_map(|n| (Some(n), None, None)),
        ".{0,9}".prop_map(|t| (None, Some(t), None)),
        vec(any::<u8>(), 0..9).prop_map(|b| (None, None, Some(b))),
    ];
    vec((64u64..90, any::<bool>(), vec(item, 1..4)), 0..5).prop_map(|entries| {
        let mut buf = ExtensionsBuf::new();
        for (key, list, items) in &entries {
            let items: Vec<_> = items
                .iter()
                .map(|item| match item {
                    (Some(number), ..) => ExtensionItem::Uint(*number),
                    (_, Some(text), _) => ExtensionItem::Text(text),
                    (.., bytes) => ExtensionItem::Bytes(bytes.as_deref().unwrap_or_default()),
                })
                .collect();
            let value = if *list {
                ExtensionValue::List(items)
            } else {
                ExtensionValue::Item(items[0])
            };
            // Inserting a duplicate key fails, which is fine here.
            let _: Result<(), _> = buf.insert(*key, &value);
        }
        buf
    })
}

fn any_data() -> impl Strategy<Value = OwnedData> {
    let level = prop_oneof![0u64..6, 16u64..40, Just(u64::MAX)];
    let levels = proptest::collection::btree_set(level, 1..=16);
    (
        (
            option::of(text(512)),
            option::of(text(256)),
            option::of(text(128)),
            option::of(text(512)),
            option::of(text(256)),
        ),
        [
            option::of(any::<u64>()),
            option::of(any::<u64>()),
            option::of(any::<u64>()),
        ],
        any::<Option<[u8; 32]>>(),
        option::of(0u64..6),
        option::of((
            any::<u64>(),
            levels.prop_map(|set| set.into_iter().collect()),
        )),
        any::<bool>(),
        0u8..16,
        any_extensions(),
    )
        .prop_map(
            |(texts, numbers, producer, achieved, report, final_only, layer, extensions)| {
                let (endpoint, content_type, traceparent, tracestate, topic) = texts;
                let texts = [endpoint, content_type, traceparent, tracestate, topic];
                OwnedData {
                    texts,
                    numbers,
                    producer,
                    achieved,
                    report,
                    final_only,
                    layer,
                    extensions,
                }
            },
        )
}

fn any_set() -> impl Strategy<Value = GuaranteeSet> {
    (
        0u64..3,
        0u64..6,
        any::<Option<bool>>(),
        2u64..9,
        0u64..5,
        0u64..3,
        1u64..99,
        0u64..5,
    )
        .prop_map(
            |(delivery, ack, durable, replicas, ordering, dedup, window, backpressure)| {
                GuaranteeSet {
                    delivery: DeliveryLevel::from_wire(delivery).unwrap(),
                    acknowledgement: Acknowledgement::from_wire(ack).unwrap(),
                    durability: durable
                        .filter(|_| matches!(ack, 3 | 4))
                        .map(|flushed| Durability::from_wire(flushed.into()).unwrap()),
                    replicas: (ack == 4).then_some(replicas),
                    ordering: OrderingMode::from_wire(ordering).unwrap(),
                    deduplication: Deduplication::from_wire(dedup).unwrap(),
                    dedup_window_ms: (dedup == 1).then_some(window),
                    backpressure: Backpressure::from_wire(backpressure).unwrap(),
                    ..GuaranteeSet::CORE
                }
            },
        )
}

fn any_hello() -> impl Strategy<Value = Hello> {
    let list = || vec(any::<u64>(), 0..=64);
    (
        list(),
        any::<u64>(),
        any::<u64>(),
        list(),
        list(),
        any_set(),
        any::<bool>(),
    )
        .prop_map(
            |(
                versions,
                max_header_bytes,
                max_transfers,
                capabilities,
                required,
                offered,
                strict,
            )| {
                let satisfies_core = offered.reaches(&GuaranteeSet::CORE);
                Hello {
                    versions,
                    max_header_bytes,
                    max_transfers,
                    capabilities,
                    required_capabilities: required,
                    required: if strict || !satisfies_core {
                        offered
                    } else {
                        GuaranteeSet::CORE
                    },
                    offered,
                }
            },
        )
}

fn frame_of(kind: FrameKind, header: &impl FrameHeader) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_frame(kind, header, &mut frame).unwrap();
    frame
}

/// Asserts that `frame` is a complete head of `kind` and returns its header bytes.
fn header_of(kind: FrameKind, frame: &[u8]) -> &[u8] {
    let Ok(Decoded::Value { value, consumed }) = decode_head(frame, MAX_HEADER_BYTES) else {
        panic!("a complete head");
    };
    assert_eq!((value.kind, consumed), (kind, frame.len()));
    value.header
}

proptest! {
    #[test]
    fn data_round_trips(data in any_data()) {
        let header = data.header();
        let frame = frame_of(FrameKind::Data, &header);
        prop_assert_eq!(DataHeader::decode(header_of(FrameKind::Data, &frame)), Ok(header));
    }

    #[test]
    fn vec_and_bytes_mut_encode_identically(data in any_data()) {
        let mut out = BytesMut::from(&b"x"[..]);
        encode_frame(FrameKind::Data, &data.header(), &mut out).unwrap();
        prop_assert_eq!(&out[1..], frame_of(FrameKind::Data, &data.header()));
    }

    #[test]
    fn hello_round_trips(hello in any_hello()) {
        let frame = frame_of(FrameKind::Hello, &hello);
        prop_assert_eq!(Hello::decode(header_of(FrameKind::Hello, &frame)), Ok(hello));
    }

    #[test]
    fn error_round_trips(code in any::<u64>(), message in option::of(text(1024))) {
        let header = ErrorHeader { code, message: message.as_deref() };
        let frame = frame_of(FrameKind::Error, &header);
        prop_assert_eq!(ErrorHeader::decode(header_of(FrameKind::Error, &frame)), Ok(header));
    }

    #[test]
    fn subscription_round_trips(
        endpoint in text(512), filter in any_filter(),
        max_age_ms in any::<Option<u64>>(), max_layer in option::of(0u8..16),
        tag in any::<Option<u64>>(), is_subscribe in any::<bool>(),
    ) {
        let header =
            SubscriptionHeader { endpoint: &endpoint, filter: &filter, max_age_ms, max_layer, tag };
        let kind = if is_subscribe { FrameKind::Subscribe } else { FrameKind::Unsubscribe };
        let frame = frame_of(kind, &header);
        prop_assert_eq!(SubscriptionHeader::decode(header_of(kind, &frame)), Ok(header));
    }

    #[test]
    fn credit_round_trips(endpoint in text(512), filter in any_filter(), limit in any::<u64>()) {
        let header = CreditHeader::new(&endpoint, &filter, limit);
        let frame = frame_of(FrameKind::Credit, &header);
        prop_assert_eq!(CreditHeader::decode(header_of(FrameKind::Credit, &frame)), Ok(header));
    }

    #[test]
    fn cursor_round_trips(
        report_id in any::<u64>(), level in prop_oneof![0u64..6, 16u64..1 << 62],
        offset in 0..=varint::MAX,
    ) {
        let header = CursorHeader { report_id };
        let frame = frame_of(FrameKind::Cursor, &header);
        prop_assert_eq!(CursorHeader::decode(header_of(FrameKind::Cursor, &frame)), Ok(header));
        let value = CursorRecord { level: CursorLevel::from_wire(level).unwrap(), offset };
        let mut bytes = Vec::new();
        encode_cursor_record(value, &mut bytes).unwrap();
        let expected = Decoded::Value { value, consumed: bytes.len() };
        prop_assert_eq!(decode_cursor_record(&bytes), Ok(expected));
    }

    #[test]
    fn flow_round_trips(
        endpoint in text(512), flow in any::<u64>(), content_type in option::of(text(256)),
        traceparent in option::of(text(128)), tracestate in option::of(text(512)),
        topic in option::of(text(256)),
    ) {
        let header = FlowHeader {
            endpoint: &endpoint,
            flow,
            content_type: content_type.as_deref(),
            traceparent: traceparent.as_deref(),
            tracestate: tracestate.as_deref(),
            topic: topic.as_deref(),
        };
        let frame = frame_of(FrameKind::Flow, &header);
        prop_assert_eq!(FlowHeader::decode(header_of(FrameKind::Flow, &frame)), Ok(header));
    }

    /// Large values also cover the two-byte length prefix.
    #[test]
    fn path_record_round_trips(rtt_us in any::<u64>(), rest in any::<u64>()) {
        let value = PathRecord {
            rtt_us, min_rtt_us: rest, cwnd: rest, congestion_events: rest, lost_packets: rest,
            lost_bytes: rest, sent_packets: rest, current_mtu: rest, tx_datagrams: rest,
            tx_bytes: rest, rx_datagrams: rest, rx_bytes: rest,
        };
        let mut bytes = Vec::new();
        value.encode(&mut bytes);
        let expected = Decoded::Value { value, consumed: bytes.len() };
        prop_assert_eq!(PathRecord::decode(&bytes), Ok(expected));
    }

    #[test]
    fn varint_round_trips(value in 0..=varint::MAX) {
        let mut bytes = Vec::new();
        varint::encode_varint(value, &mut bytes).unwrap();
        prop_assert_eq!(bytes.len(), varint::varint_len(value));
        let expected = Decoded::Value { value, consumed: bytes.len() };
        prop_assert_eq!(varint::decode_varint(&bytes), expected);
    }

    #[test]
    fn head_decodes_across_read_boundaries(
        data in any_data(), payload in vec(any::<u8>(), 0..50),
        chunk_lens in vec(1usize..60, 1..40),
    ) {
        let mut stream = frame_of(FrameKind::Data, &data.header());
        let head_len = stream.len();
        stream.extend_from_slice(&payload);
        let mut decoder = HeadDecoder::new(MAX_HEADER_BYTES);
        let mut remaining = Bytes::from(stream.clone());
        let mut chunk_lens = chunk_lens.into_iter().cycle();
        let head = loop {
            prop_assert!(!remaining.is_empty(), "complete before the stream ends");
            let mut chunk = remaining.split_to(chunk_lens.next().unwrap().min(remaining.len()));
            let head = decoder.feed(&mut chunk).unwrap();
            prop_assert!(decoder.buffered_bytes() <= head_len);
            if let Some(head) = head {
                let rest = [&chunk[..], &remaining[..]].concat();
                prop_assert_eq!(rest, payload.clone());
                break head;
            }
        };
        prop_assert_eq!(DataHeader::decode(&head.header), Ok(data.header()));
    }

    #[test]
    fn negotiation_is_symmetric(a in any_hello(), b in any_hello()) {
        let make_compatible = |hello: Hello| Hello {
            versions: vec![0], required_capabilities: vec![], ..hello
        };
        let a = make_compatible(a);
        let b = make_compatible(b);
        let forward = negotiate(&a, &b);
        let reverse = negotiate(&b, &a);
        prop_assert_eq!(forward.is_ok(), reverse.is_ok());
        if let (Ok(forward), Ok(reverse)) = (forward, reverse) {
            prop_assert_eq!(forward.guarantees, reverse.guarantees);
            prop_assert_eq!(forward.datagrams, reverse.datagrams);
        }
    }

    #[test]
    fn fuzz_targets_accept_arbitrary_bytes(bytes in vec(any::<u8>(), 0..200)) {
        for target in [
            fuzzing::frame_head, fuzzing::header, fuzzing::negotiation, fuzzing::cursor_records,
            fuzzing::report_records, fuzzing::datagrams, fuzzing::address, fuzzing::topic_filter,
        ] {
            target(&bytes);
        }
    }
}
