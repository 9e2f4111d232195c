//! Fuzzing entry points, one per decoder.
//!
//! Each function accepts arbitrary bytes and panics if an invariant is violated. They live in this
//! crate so that the fuzz targets and the corpus replay tests run the same code. Not public API.

use bytes::Bytes;
use weida_core::{Address, TraceContext, filter};

use crate::{
    CreditHeader, CursorHeader, DataHeader, DatagramRecords, DecodeError, Decoded, ErrorHeader,
    ExtensionsBuf, FlowHeader, FrameHeader, FrameKind, HeadDecoder, Hello, LOCAL_MAX_DATAGRAM,
    MAX_PREAMBLE_LEN, PathRecord, ReportHead, SubscriptionHeader, caps, decode_cursor_record,
    decode_head, encode_cursor_record, encode_datagram_record, encode_frame, local, negotiate,
    segment_datagram, split_flow_datagram, split_segment_datagram,
};

const MAX_HEADER_BYTES: u64 = 16_384;

/// Checks that slice and incremental head decoding agree, and that buffering is bounded.
pub fn frame_head(data: &[u8]) {
    let whole = decode_head(data, MAX_HEADER_BYTES);
    // The first byte doubles as the chunk size, so that splits vary with the input.
    let step = usize::from(data.first().copied().unwrap_or(1) % 7).saturating_add(1);
    let mut decoder = HeadDecoder::new(MAX_HEADER_BYTES);
    let mut chunked = Ok(None);
    for chunk in data.chunks(step) {
        chunked = decoder.feed(&mut Bytes::copy_from_slice(chunk));
        let bound = usize::try_from(MAX_HEADER_BYTES)
            .unwrap_or(usize::MAX)
            .max(MAX_PREAMBLE_LEN);
        assert!(
            decoder.buffered_bytes() <= bound.min(data.len()),
            "the decoder buffers only received bytes"
        );
        if !matches!(chunked, Ok(None)) {
            break;
        }
    }
    match (whole, chunked) {
        (Ok(Decoded::Value { value, .. }), Ok(Some(head))) => {
            assert_eq!((value.kind, value.header), (head.kind, &head.header[..]));
            decode_header(value.kind, value.header);
        }
        (Ok(Decoded::NeedMore(missing)), Ok(None)) => assert!(missing > 0),
        (Err(whole), Err(chunked)) => assert_eq!(whole, chunked),
        (whole, chunked) => panic!("{whole:?} whole, {chunked:?} in chunks"),
    }
}

/// Checks that the preface round-trips and that chunk decoding is independent of read boundaries.
pub fn local_chunks(data: &[u8]) {
    let rest = match local::ConnectionPreface::decode(data) {
        Ok(Decoded::Value { value, consumed }) => {
            let mut reencoded = Vec::new();
            value.encode(&mut reencoded);
            assert_eq!(Some(&reencoded[..]), data.get(..consumed));
            data.get(consumed..).unwrap_or_default()
        }
        Ok(Decoded::NeedMore(missing)) => {
            assert!(missing > 0 && missing <= local::MAX_PREFACE_LEN);
            return;
        }
        // Exercise the chunk decoder anyway.
        Err(_) => data,
    };
    let step = usize::from(data.first().copied().unwrap_or(1) % 7).saturating_add(1);
    let whole = decode_chunks(std::iter::once(rest));
    assert_eq!(
        whole,
        decode_chunks(rest.chunks(step)),
        "read boundaries do not affect the result"
    );
}

/// Decodes a chunked stream and returns its payload and final event.
fn decode_chunks<'a>(
    reads: impl Iterator<Item = &'a [u8]>,
) -> (
    Vec<u8>,
    Result<Option<local::ChunkEvent>, local::UnknownKind>,
) {
    let mut decoder = local::ChunkDecoder::new();
    let mut payload = Vec::new();
    for read in reads {
        let mut input = Bytes::copy_from_slice(read);
        loop {
            match decoder.next(&mut input) {
                Ok(Some(local::ChunkEvent::Payload(bytes))) => {
                    assert!(!bytes.is_empty(), "payload events are never empty");
                    payload.extend_from_slice(&bytes);
                }
                Ok(None) => break,
                end => return (payload, end),
            }
        }
        assert!(
            input.is_empty(),
            "all input is consumed until the stream ends"
        );
    }
    (payload, Ok(None))
}

/// Checks that a header round-trips. The first byte selects the frame kind.
pub fn header(data: &[u8]) {
    if let Some((&kind, bytes)) = data.split_first()
        && let Some(kind) = FrameKind::from_u8(kind % 9)
    {
        decode_header(kind, bytes);
    }
}

/// Checks that negotiation between two HELLOs yields the same result on both sides.
pub fn negotiation(data: &[u8]) {
    let Some((&split, rest)) = data.split_first() else {
        return;
    };
    let (first, second) = rest.split_at(usize::from(split).min(rest.len()));
    let (Ok(first), Ok(second)) = (Hello::decode(first), Hello::decode(second)) else {
        return;
    };
    if let (Ok(local), Ok(remote)) = (negotiate(&first, &second), negotiate(&second, &first)) {
        assert_eq!(
            (local.version, local.guarantees),
            (remote.version, remote.guarantees)
        );
        assert_eq!(
            (local.datagrams, local.path_report),
            (remote.datagrams, remote.path_report)
        );
        assert!(local.guarantees.reaches(&first.required));
        assert!(local.guarantees.reaches(&second.required));
    }
}

/// Checks that cursor records round-trip.
pub fn cursor_records(mut data: &[u8]) {
    while let Ok(Decoded::Value { value, consumed }) = decode_cursor_record(data) {
        let mut reencoded = Vec::new();
        assert_eq!(encode_cursor_record(value, &mut reencoded), Ok(()));
        let whole = Decoded::Value {
            value,
            consumed: reencoded.len(),
        };
        assert_eq!(decode_cursor_record(&reencoded), Ok(whole));
        assert!(
            consumed > 0 && reencoded.len() <= consumed,
            "the canonical form is the shortest"
        );
        data = data.get(consumed..).unwrap_or_default();
    }
}

/// Checks that path report records round-trip.
pub fn report_records(mut data: &[u8]) {
    while let Ok(Decoded::Value { value, consumed }) = PathRecord::decode(data) {
        let mut reencoded = Vec::new();
        value.encode(&mut reencoded);
        let whole = Decoded::Value {
            value,
            consumed: reencoded.len(),
        };
        assert_eq!(PathRecord::decode(&reencoded), Ok(whole));
        assert!(consumed > 0 && reencoded.len() <= consumed.max(caps::MAX_PATH_RECORD_BYTES));
        data = data.get(consumed..).unwrap_or_default();
    }
}

/// Checks that datagram records decode independently of read boundaries, and that each record
/// round-trips as a flow datagram and as a segment.
pub fn datagrams(data: &[u8]) {
    let step = usize::from(data.first().copied().unwrap_or(1) % 7).saturating_add(1);
    let whole = decode_records(std::iter::once(data));
    assert_eq!(
        whole,
        decode_records(data.chunks(step)),
        "read boundaries do not affect the result"
    );
    for record in whole.0 {
        assert!(record.len() <= LOCAL_MAX_DATAGRAM);
        let mut reencoded = Vec::new();
        assert_eq!(encode_datagram_record(&record, &mut reencoded), Ok(()));
        assert_eq!(
            decode_records(std::iter::once(&reencoded[..])),
            (vec![record.clone()], false)
        );
        let payload = split_flow_datagram(&record).map(|(flow, payload)| (flow, payload.to_vec()));
        let segment = split_segment_datagram(record);
        assert_eq!(
            payload,
            segment
                .clone()
                .map(|(number, bytes)| (number, bytes.to_vec()))
        );
        if let Some((number, bytes)) = segment {
            let reencoded = segment_datagram(number, &bytes).map(split_segment_datagram);
            assert_eq!(reencoded, Ok(Some((number, bytes))));
        }
    }
}

/// Decodes datagram records. The flag is `true` if the stream is truncated or invalid.
fn decode_records<'a>(reads: impl Iterator<Item = &'a [u8]>) -> (Vec<Bytes>, bool) {
    let mut decoder = DatagramRecords::default();
    let mut decoded = Vec::new();
    for read in reads {
        decoder.feed(read);
        loop {
            match decoder.take() {
                Ok(Some(record)) => decoded.push(record),
                Ok(None) => break,
                Err(_) => return (decoded, true),
            }
        }
        assert!(
            decoder.buffered_bytes() < LOCAL_MAX_DATAGRAM.saturating_add(8),
            "at most one partial record is buffered"
        );
    }
    (decoded, decoder.has_partial_record())
}

/// Checks that a parsed address round-trips through its text form.
pub fn address(data: &[u8]) {
    if let Ok(text) = str::from_utf8(data)
        && let Ok(address) = Address::parse(text)
    {
        let reencoded = Address::parse(&address.to_string());
        assert!(
            reencoded.is_ok_and(|reencoded| reencoded == address),
            "{address:?}"
        );
    }
}

/// Checks that a parsed `traceparent` is formatted unchanged, except for the version.
pub fn traceparent(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    if let Ok(context) = TraceContext::parse_traceparent(text) {
        let printed = context.to_traceparent();
        assert_eq!(printed.get(..2), Some("00"));
        assert_eq!(printed.get(2..), text.get(2..), "only the version changes");
        assert_eq!(TraceContext::parse_traceparent(&printed), Ok(context));
    }
}

/// Checks that filter validation and matching never panic. The first NUL separates filter and
/// topic.
pub fn topic_filter(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    let (pattern, topic) = text.split_once('\0').unwrap_or((text, ""));
    let matched = filter::matches(topic, pattern);
    if filter::validate(pattern).is_ok() && !pattern.contains(['*', '#']) && !pattern.is_empty() {
        assert_eq!(matched, topic == pattern);
    }
}

/// Checks that a decoded header can be encoded again.
fn decode_header(kind: FrameKind, bytes: &[u8]) {
    match kind {
        FrameKind::Hello => round_trip(kind, bytes, Hello::decode),
        FrameKind::Data => {
            round_trip(kind, bytes, DataHeader::decode);
            if let Ok(data) = DataHeader::decode(bytes) {
                assert!(data.report.capacity() <= caps::MAX_REPORT_LEVELS);
                check_extensions(&data);
            }
        }
        FrameKind::Error => round_trip(kind, bytes, ErrorHeader::decode),
        FrameKind::Subscribe | FrameKind::Unsubscribe => {
            round_trip(kind, bytes, SubscriptionHeader::decode);
        }
        FrameKind::Credit => round_trip(kind, bytes, CreditHeader::decode),
        FrameKind::Cursor => round_trip(kind, bytes, CursorHeader::decode),
        FrameKind::Flow => round_trip(kind, bytes, FlowHeader::decode),
        FrameKind::Report => round_trip(kind, bytes, ReportHead::decode),
    }
}

fn round_trip<'a, H>(
    kind: FrameKind,
    bytes: &'a [u8],
    decode: impl Fn(&'a [u8]) -> Result<H, DecodeError>,
) where
    H: FrameHeader + PartialEq + std::fmt::Debug,
{
    let Ok(header) = decode(bytes) else { return };
    let mut frame = Vec::new();
    assert_eq!(
        encode_frame(kind, &header, &mut frame),
        Ok(()),
        "{header:?}"
    );
    let mut reencoded = Vec::new();
    assert_eq!(header.encode(&mut reencoded), Ok(()));
    assert!(frame.ends_with(&reencoded));
    assert!(
        reencoded.len() <= bytes.len(),
        "the canonical form is the shortest"
    );
}

fn check_extensions(data: &DataHeader<'_>) {
    let mut last = caps::FIRST_EXTENSION_KEY.saturating_sub(1);
    for (key, value) in data.extensions.iter() {
        assert!(key > last, "keys ascend");
        assert_eq!(data.extensions.get(key), Some(value));
        last = key;
    }
    let owned = ExtensionsBuf::from(data.extensions);
    assert!(
        owned.as_extensions().iter().eq(data.extensions.iter()),
        "copying preserves all extensions"
    );
}
