//! Tests of protocol rules that can be checked on the encoded bytes.

use bytes::Bytes;
use weida_core::{
    Acknowledgement, CursorLevel, Error, FilterError, Fingerprint, GuaranteeError, GuaranteeSet,
};
use weida_protocol::{
    ALPN, CursorRecord, DataHeader, DecodeError, EncodeError, ErrorHeader, ExtensionError,
    ExtensionItem, ExtensionValue, ExtensionsBuf, FrameHeader, FrameKind, HeadDecoder, Hello,
    SubscriptionHeader, caps, encode_cursor_record, encode_frame,
};

use crate::vectors::{ENCODINGS, MAX_HEADER_BYTES, all_rows, hex, row};

fn frame(kind: FrameKind, header: &impl FrameHeader) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_frame(kind, header, &mut frame).unwrap();
    frame
}

#[test]
fn alpn_is_weida_0() {
    assert_eq!(ALPN, hex("77 65 69 64 61 2F 30"));
}

/// The exhaustive pattern makes adding an identity or session field to HELLO a compile error.
#[test]
fn hello_carries_no_identity_or_session() {
    let Hello {
        versions,
        max_header_bytes: _,
        max_transfers: _,
        capabilities,
        required_capabilities,
        offered: _,
        required: _,
    } = Hello::v0(MAX_HEADER_BYTES, 1);
    let lists: [Vec<u64>; 3] = [versions, capabilities, required_capabilities];
    assert_eq!(lists, [vec![0], vec![], vec![]]);
    // A string under an unassigned key is skipped.
    let plain = hex("A5 00 81 00 01 19 40 00 02 19 04 00 03 80 04 80");
    let with_name = hex("A6 00 81 00 01 19 40 00 02 19 04 00 03 80 04 80 07 63 61 62 63");
    assert_eq!(Hello::decode(&with_name), Hello::decode(&plain));
}

#[test]
fn producer_field_accepts_any_32_bytes() {
    let other = DataHeader {
        producer: Some([0xEE; 32]),
        ..DataHeader::addressed("/t")
    };
    let bytes = frame(FrameKind::Data, &other);
    assert_eq!(
        DataHeader::decode(&bytes[3..]).unwrap().producer,
        Some([0xEE; 32])
    );
    assert_eq!(DataHeader::addressed("/t").producer, None);
}

#[test]
fn producer_is_omitted_by_default() {
    let numbered = DataHeader {
        sequence: Some(1),
        ..DataHeader::addressed("/t")
    };
    let bytes = frame(FrameKind::Data, &numbered);
    assert_eq!(bytes, row(ENCODINGS, "G14").bytes[0]);
    assert_eq!(DataHeader::decode(&bytes[3..]).unwrap().producer, None);
}

#[test]
fn producer_must_be_32_raw_bytes() {
    assert!(DataHeader::decode(&hex("A1 07 58 20 00*32")).is_ok());
    for (bytes, got_bytes) in [
        ("A1 07 58 1F 00*31", 31),
        ("A1 07 58 21 00*33", 33),
        ("A1 07 40", 0),
    ] {
        assert_eq!(
            DataHeader::decode(&hex(bytes)),
            Err(DecodeError::ProducerLength { got_bytes })
        );
    }
    // The hex form of a digest is rejected.
    let as_text = DataHeader::decode(&hex("A1 07 78 40 61*64")).map(drop);
    assert_eq!(as_text, Err(DecodeError::WrongType { key: 7 }));
}

#[test]
fn fingerprints_are_never_encoded_as_text() {
    let fingerprint = Fingerprint::of_spki(b"test");
    let with_producer = DataHeader {
        producer: Some(*fingerprint.as_bytes()),
        ..DataHeader::addressed("/t")
    };
    let bytes = frame(FrameKind::Data, &with_producer);
    assert!(
        bytes
            .windows(32)
            .any(|window| window == fingerprint.as_bytes())
    );
    assert!(!bytes.windows(7).any(|window| window == b"sha256:"));
    for (id, vector) in all_rows(ENCODINGS) {
        assert!(
            !vector.bytes[0]
                .windows(7)
                .any(|window| window == b"sha256:"),
            "{id}"
        );
    }
}

#[test]
fn sequence_number_adds_two_to_ten_bytes() {
    let plain = DataHeader {
        topic: Some("px.eur"),
        ..DataHeader::addressed("/md")
    };
    let bare = frame(FrameKind::Data, &plain).len();
    for (sequence, cost) in [
        (0, 2),
        (23, 2),
        (24, 3),
        (300, 4),
        (70_000, 6),
        (u64::MAX, 10),
    ] {
        let numbered = DataHeader {
            sequence: Some(sequence),
            ..plain.clone()
        };
        assert_eq!(
            frame(FrameKind::Data, &numbered).len() - bare,
            cost,
            "{sequence}"
        );
    }
    assert_eq!(
        plain.report.capacity(),
        0,
        "an absent list does not allocate"
    );
}

#[test]
fn frame_sizes_with_and_without_producer() {
    let sizes = ["G8", "G14", "G16"].map(|id| row(ENCODINGS, id).bytes[0].len());
    assert_eq!(sizes, [8, 10, 45]);
}

#[test]
fn subscribe_requires_bounded_path_and_filter() {
    let path = "p".repeat(512);
    let filter = "f".repeat(256);
    let largest = SubscriptionHeader::new(&path, &filter);
    let bytes = frame(FrameKind::Subscribe, &largest);
    assert_eq!(SubscriptionHeader::decode(&bytes[4..]), Ok(largest));
    let long_path = "p".repeat(513);
    assert_eq!(
        SubscriptionHeader::new(&long_path, "").check(),
        Err(EncodeError::TooLong {
            field: "endpoint",
            got_bytes: 513,
            max_bytes: 512
        })
    );
    let long_filter = "f".repeat(257);
    assert_eq!(
        SubscriptionHeader::new("/t", &long_filter).check(),
        Err(EncodeError::TooLong {
            field: "filter",
            got_bytes: 257,
            max_bytes: 256
        })
    );
    let missing = |bytes| SubscriptionHeader::decode(&hex(bytes)).map(drop);
    assert_eq!(missing("A1 01 60"), Err(DecodeError::MissingKey { key: 0 }));
    assert_eq!(
        missing("A1 00 62 2F 74"),
        Err(DecodeError::MissingKey { key: 1 })
    );
    for kind in [FrameKind::Subscribe, FrameKind::Unsubscribe] {
        assert!(!kind.has_payload());
    }
}

/// The protocol has no frame kind for accepting or rejecting a subscription, and a version 0 peer
/// rejects any new kind.
#[test]
fn only_nine_frame_kinds_are_accepted() {
    let names: Vec<_> = FrameKind::ALL.iter().map(ToString::to_string).collect();
    assert_eq!(
        names,
        [
            "HELLO",
            "DATA",
            "ERROR",
            "SUBSCRIBE",
            "UNSUBSCRIBE",
            "CREDIT",
            "CURSOR",
            "FLOW",
            "REPORT"
        ]
    );
    for code in 0..=255 {
        let known = FrameKind::from_u8(code);
        assert_eq!(known.is_some(), code < 9);
        assert!(known.is_none_or(|kind| kind.to_u8() == code));
        let fed = HeadDecoder::new(MAX_HEADER_BYTES)
            .feed(&mut Bytes::copy_from_slice(&[0x57, code, 1, 0xA0]));
        match known {
            Some(kind) => assert_eq!(fed.unwrap().unwrap().kind, kind),
            None => assert_eq!(fed, Err(DecodeError::UnknownKind { kind: code })),
        }
    }
}

#[test]
fn extensions_are_validated_and_round_trip() {
    let mut extensions = ExtensionsBuf::new();
    let via = [ExtensionItem::Bytes(&[1; 8]), ExtensionItem::Bytes(&[2; 8])];
    extensions.insert(67, &"mqtt/front".into()).unwrap();
    extensions.insert(64, &2u64.into()).unwrap();
    extensions
        .insert(65, &ExtensionValue::List(via.to_vec()))
        .unwrap();
    for key in [0, 12, 15, 63] {
        let result = extensions.insert(key, &1u64.into());
        assert_eq!(result, Err(ExtensionError::ReservedKey { key }));
    }
    assert_eq!(
        extensions.insert(64, &3u64.into()),
        Err(ExtensionError::Duplicate { key: 64 })
    );
    let long = ExtensionValue::List(vec![ExtensionItem::Uint(0); 65]);
    let result = extensions.insert(70, &long);
    assert_eq!(
        result,
        Err(ExtensionError::ListTooLong { got: 65, max: 64 })
    );

    let header = DataHeader {
        extensions: extensions.as_extensions(),
        ..DataHeader::addressed("/t")
    };
    let bytes = frame(FrameKind::Data, &header);
    let expected = "57 01 2A A4 00 62 2F 74 18 40 02 18 41 82 48 01*8 48 02*8 18 43 6A \
                    6D 71 74 74 2F 66 72 6F 6E 74";
    assert_eq!(
        bytes,
        hex(expected),
        "keys are ascending regardless of insertion order"
    );

    let decoded = DataHeader::decode(&bytes[3..]).unwrap().extensions;
    assert_eq!(decoded.get(64).unwrap().as_uint(), Some(2));
    assert_eq!(decoded.get(65).unwrap().as_list(), Some(&via[..]));
    assert_eq!(decoded.get(67).unwrap().as_text(), Some("mqtt/front"));
    assert_eq!((decoded.get(66), decoded.len()), (None, 3));
}

#[test]
fn extensions_of_unsupported_types_are_skipped() {
    let bytes = hex("A4 18 40 F5 18 41 81 81 00 18 42 A1 00 00 18 43 07");
    let extensions = DataHeader::decode(&bytes).unwrap().extensions;
    let found: Vec<_> = extensions.iter().collect();
    assert_eq!((found, extensions.len()), (vec![(67, 7u64.into())], 4));
    // An unknown key below 64 is not an extension.
    let bytes = hex("A2 0F 01 18 40 02");
    let reserved = DataHeader::decode(&bytes).unwrap().extensions;
    assert_eq!(
        reserved.iter().map(|(key, _)| key).collect::<Vec<_>>(),
        [64]
    );
}

#[test]
fn invalid_filter_is_not_encoded() {
    for (filter, error) in [
        ("a#", FilterError::WildcardNotAlone { segment: 0 }),
        ("#.b", FilterError::RestNotLast { segment: 0 }),
        ("a*b", FilterError::WildcardNotAlone { segment: 0 }),
    ] {
        let mut out = Vec::new();
        let result = encode_frame(
            FrameKind::Subscribe,
            &SubscriptionHeader::new("/t", filter),
            &mut out,
        );
        assert_eq!(
            (result, out.len()),
            (Err(EncodeError::InvalidFilter(error)), 0),
            "{filter}"
        );
        assert!(matches!(
            Error::from(result.unwrap_err()),
            Error::Protocol(_)
        ));
    }
}

#[test]
fn invalid_guarantee_set_is_not_encoded() {
    let invalid = GuaranteeSet {
        dedup_window_ms: Some(1),
        ..GuaranteeSet::CORE
    };
    let hello = Hello {
        offered: invalid,
        ..Hello::v0(MAX_HEADER_BYTES, 1)
    };
    let error = GuaranteeError::WindowWithoutBound;
    assert_eq!(hello.check(), Err(EncodeError::InvalidGuarantees(error)));
    let stronger = GuaranteeSet {
        acknowledgement: Acknowledgement::Stored,
        ..GuaranteeSet::CORE
    };
    let hello = Hello {
        required: stronger,
        ..Hello::v0(MAX_HEADER_BYTES, 1)
    };
    assert_eq!(hello.check(), Err(EncodeError::RequiredExceedsOffered));
}

#[test]
fn encoders_reject_invalid_headers() {
    let base = DataHeader::addressed("/t");
    let long = "x".repeat(1025);
    let levels = |count: u64| {
        (16..16 + count)
            .map(CursorLevel::Application)
            .collect::<Vec<_>>()
    };
    let too_long = |field, max_bytes| EncodeError::TooLong {
        field,
        got_bytes: 1025,
        max_bytes,
    };
    let cases = [
        (
            DataHeader {
                endpoint: Some(&long),
                ..base.clone()
            },
            too_long("endpoint", 512),
        ),
        (
            DataHeader {
                content_type: Some(&long),
                ..base.clone()
            },
            too_long("content type", 256),
        ),
        (
            DataHeader {
                traceparent: Some(&long),
                ..base.clone()
            },
            too_long("traceparent", 128),
        ),
        (
            DataHeader {
                tracestate: Some(&long),
                ..base.clone()
            },
            too_long("tracestate", 512),
        ),
        (
            DataHeader {
                topic: Some(&long),
                ..base.clone()
            },
            too_long("topic", 256),
        ),
        (
            DataHeader {
                report_id: Some(1),
                ..base.clone()
            },
            EncodeError::ReportIdMismatch,
        ),
        (
            DataHeader {
                report: levels(1),
                ..base.clone()
            },
            EncodeError::ReportIdMismatch,
        ),
        (
            DataHeader {
                report_id: Some(1),
                report: levels(17),
                ..base.clone()
            },
            EncodeError::TooMany {
                field: "report levels",
                got: 17,
                max: 16,
            },
        ),
        (
            DataHeader {
                report_id: Some(1),
                report: vec![CursorLevel::Application(9)],
                ..base.clone()
            },
            EncodeError::ReservedLevel { level: 9 },
        ),
        (
            DataHeader {
                segment: Some(1),
                layer: 16,
                ..base.clone()
            },
            EncodeError::LayerTooHigh { layer: 16 },
        ),
        (
            DataHeader {
                layer: 1,
                ..base.clone()
            },
            EncodeError::LayerWithoutSegment,
        ),
    ];
    assert_eq!(base.check(), Ok(()));
    let full = DataHeader {
        report_id: Some(1),
        report: levels(16),
        ..base.clone()
    };
    assert_eq!(full.check(), Ok(()));
    for (header, error) in cases {
        let mut out = b"kept".to_vec();
        assert_eq!(encode_frame(FrameKind::Data, &header, &mut out), Err(error));
        assert_eq!(out, b"kept");
    }
    let message = ErrorHeader {
        message: Some(&long),
        ..ErrorHeader {
            code: 1,
            message: None,
        }
    };
    assert_eq!(message.check(), Err(too_long("message", 1024)));
    let reserved = CursorRecord {
        level: CursorLevel::Application(6),
        offset: 0,
    };
    let mut out = Vec::new();
    let result = encode_cursor_record(reserved, &mut out);
    assert_eq!(
        (result, out.len()),
        (Err(EncodeError::ReservedLevel { level: 6 }), 0)
    );
    let out_of_range = CursorRecord {
        level: CursorLevel::Application(16),
        offset: 1 << 62,
    };
    let result = encode_cursor_record(out_of_range, &mut out);
    assert_eq!(
        (result, out.len()),
        (Err(EncodeError::VarintRange { value: 1 << 62 }), 0)
    );
}

/// Also checks that a header of exactly the maximum size is accepted.
#[test]
fn decoder_buffers_only_received_bytes() {
    let mut decoder = HeadDecoder::new(MAX_HEADER_BYTES);
    let mut announced = Bytes::from_static(&[0x57, 1, 0x80, 0, 0x40, 0, 0xA0]);
    assert_eq!(decoder.feed(&mut announced), Ok(None));
    assert_eq!(decoder.preamble().unwrap().header_len, 16_384);
    assert_eq!(decoder.buffered_bytes(), 1);
    assert_eq!(decoder.feed(&mut Bytes::from(vec![0; 16_382])), Ok(None));
    let head = decoder
        .feed(&mut Bytes::from_static(&[0, 0xEE]))
        .unwrap()
        .unwrap();
    assert_eq!((head.header.len(), decoder.buffered_bytes()), (16_384, 0));
    let long_list = DataHeader::decode(&hex("A2 09 01 0A 90 00")).map(drop);
    assert_eq!(
        long_list,
        Err(DecodeError::Truncated),
        "sixteen items declared, one present"
    );
    assert_eq!(caps::MAX_LIST_ITEMS, 64);
}

#[test]
fn nesting_depth_and_list_length_are_limited() {
    let nested =
        |depth: usize| [&hex("A2 00 62 2F 78 18 40")[..], &vec![0x81; depth], &[0]].concat();
    assert!(DataHeader::decode(&nested(caps::MAX_SKIP_DEPTH)).is_ok());
    for depth in [caps::MAX_SKIP_DEPTH + 1, 5_000] {
        let result = DataHeader::decode(&nested(depth)).map(drop);
        assert!(
            matches!(result, Err(DecodeError::DepthExceeded { max: 8, .. })),
            "{result:?}"
        );
    }
    let capabilities = |count: u8| {
        let list: Vec<u8> = (0..count).flat_map(|n| [0x18, 0x80 + n]).collect();
        [
            &hex("A5 00 81 00 01 19 40 00 02 19 04 00 03 98")[..],
            &[count],
            &list,
            &hex("04 80"),
        ]
        .concat()
    };
    assert_eq!(
        Hello::decode(&capabilities(64)).unwrap().capabilities.len(),
        64
    );
    assert!(Hello::decode(&capabilities(65)).is_err());
}

/// The exhaustive patterns make adding a credential, session or resumption field a compile error.
#[test]
fn headers_carry_no_credentials_or_resumption_state() {
    let DataHeader {
        endpoint,
        content_len: _,
        content_type: _,
        traceparent: _,
        tracestate: _,
        topic: _,
        sequence: _,
        producer: _,
        achieved: _,
        report_id: _,
        report: _,
        report_mode: _,
        segment: _,
        layer: _,
        extensions: _,
    } = DataHeader::addressed("/x");
    assert_eq!(endpoint, Some("/x"));
    let SubscriptionHeader {
        endpoint,
        filter,
        max_age_ms,
        max_layer,
        tag: _,
    } = SubscriptionHeader::new("/x", "a");
    assert_eq!(
        (endpoint, filter, max_age_ms, max_layer),
        ("/x", "a", None, None)
    );
    // Key 12 is unassigned, so its value is ignored.
    let with = |key_12: &[u8]| [&hex("A2 00 62 2F 78 0C")[..], key_12].concat();
    let token = with(&hex("66 73 65 63 72 65 74"));
    assert_eq!(
        DataHeader::decode(&token),
        DataHeader::decode(&hex("A1 00 62 2F 78"))
    );
}
