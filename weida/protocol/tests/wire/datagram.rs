//! Tests of datagram framing and of the datagram records used on local transports.

use bytes::Bytes;
use weida_protocol::{
    DatagramRecords, EncodeError, RecordTooLong, encode_datagram_record, segment_datagram,
    split_flow_datagram, split_segment_datagram,
};

#[test]
fn records_decode_across_read_boundaries() {
    let sent = [0, 1, 63, 64, 1200].map(|length| Bytes::from(vec![7; length]));
    let mut stream = Vec::new();
    for record in &sent {
        encode_datagram_record(record, &mut stream).unwrap();
    }
    for step in [1, 2, 65, stream.len()] {
        let mut records = DatagramRecords::default();
        let mut received = Vec::new();
        for part in stream.chunks(step) {
            records.feed(part);
            while let Some(record) = records.take().unwrap() {
                received.push(record);
            }
        }
        assert_eq!(
            (&received[..], records.has_partial_record()),
            (&sent[..], false)
        );
    }
    let mut records = DatagramRecords::default();
    records.feed(&stream[..stream.len() - 1]);
    while records.take().unwrap().is_some() {}
    assert!(records.has_partial_record());
}

#[test]
fn oversized_record_is_rejected_before_buffering() {
    let mut records = DatagramRecords::default();
    records.feed(&[0x44, 0xB1]);
    assert_eq!(records.take(), Err(RecordTooLong { got_bytes: 1201 }));
    let mut out = Vec::new();
    let error = encode_datagram_record(&[0; 1201], &mut out).unwrap_err();
    assert!(matches!(
        error,
        EncodeError::TooLong {
            got_bytes: 1201,
            ..
        }
    ));
    assert!(out.is_empty());
}

#[test]
fn segment_number_prefixes_the_payload() {
    assert_eq!(segment_datagram(0, b"hi").unwrap(), "\0hi");
    assert_eq!(segment_datagram(64, b"").unwrap(), "\x40\x40");
    assert!(segment_datagram(1 << 62, b"").is_err());
    let split = |datagram: &'static [u8]| split_segment_datagram(Bytes::from_static(datagram));
    assert_eq!(split(b"\0hi"), Some((0, "hi".into())));
    assert_eq!(
        split(b"\x40\x05"),
        Some((5, Bytes::new())),
        "a non-minimal varint is accepted"
    );
    assert_eq!((split(b""), split(b"\x40")), (None, None));
    assert_eq!(split_flow_datagram(b"\x05x"), Some((5, &b"x"[..])));
    assert_eq!(split_flow_datagram(b"\xC0"), None);
}
