//! Parser for the vector files, and the checks applied to every complete frame.

use bytes::Bytes;
use weida_protocol::{
    DecodeError, Decoded, FrameHeader, FrameKind, HeadDecoder, decode_head, encode_frame,
};

pub(crate) const ENCODINGS: &str = include_str!("../vectors/encodings.txt");
pub(crate) const ACCEPTED: &str = include_str!("../vectors/accepted.txt");
pub(crate) const REJECTED: &str = include_str!("../vectors/rejected.txt");
pub(crate) const NEGOTIATION: &str = include_str!("../vectors/negotiation.txt");

/// Header size limit used by all tests, equal to the default.
pub(crate) const MAX_HEADER_BYTES: u64 = 16_384;

/// One line of a vector file.
pub(crate) struct Vector {
    pub(crate) decoder: &'static str,
    pub(crate) bytes: Vec<Vec<u8>>,
}

/// Returns the rows of `id` in file order. Panics if there are none.
pub(crate) fn rows(file: &'static str, id: &str) -> Vec<Vector> {
    let found: Vec<_> = all_rows(file)
        .filter(|(found, _)| *found == id)
        .map(|(_, row)| row)
        .collect();
    assert!(!found.is_empty(), "no row {id}");
    found
}

/// Returns the only row of `id`.
pub(crate) fn row(file: &'static str, id: &str) -> Vector {
    let mut found = rows(file, id);
    assert_eq!(found.len(), 1, "{id} has one row");
    found.remove(0)
}

pub(crate) fn all_rows(file: &'static str) -> impl Iterator<Item = (&'static str, Vector)> {
    file.lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| {
            let mut columns = line.split(" ; ");
            let id = columns.next().unwrap();
            let decoder = columns.next().unwrap();
            (
                id,
                Vector {
                    decoder,
                    bytes: columns.map(hex).collect(),
                },
            )
        })
}

/// Parses space-separated hex bytes. `XX*n` repeats a byte: `57 00*3` is `57 00 00 00`.
pub(crate) fn hex(text: &str) -> Vec<u8> {
    text.split_whitespace()
        .flat_map(|word| {
            let (byte, times) = word.split_once('*').unwrap_or((word, "1"));
            let byte = u8::from_str_radix(byte, 16).unwrap();
            std::iter::repeat_n(byte, times.parse().unwrap())
        })
        .collect()
}

/// Checks a frame vector: encoding, decoding, every truncation, a trailing byte, and byte-by-byte
/// decoding.
pub(crate) fn check_frame<H: FrameHeader>(
    frame: &[u8],
    kind: FrameKind,
    header: &H,
    decode: impl Fn(&[u8]) -> Result<(), DecodeError>,
) {
    let mut encoded = b"before".to_vec();
    encode_frame(kind, header, &mut encoded).unwrap();
    assert_eq!(
        encoded,
        [b"before", frame].concat(),
        "encode appends exactly the vector"
    );

    let Ok(Decoded::Value {
        value: head,
        consumed,
    }) = decode_head(frame, MAX_HEADER_BYTES)
    else {
        panic!("the head is complete");
    };
    assert_eq!((head.kind, consumed), (kind, frame.len()));
    assert_eq!(decode(head.header), Ok(()));

    for prefix_len in 0..frame.len() {
        let Ok(Decoded::NeedMore(missing)) = decode_head(&frame[..prefix_len], MAX_HEADER_BYTES)
        else {
            panic!("prefix of {prefix_len} bytes is incomplete");
        };
        assert!(
            (1..=frame.len() - prefix_len).contains(&missing),
            "prefix of {prefix_len}: {missing}"
        );
    }
    for prefix_len in 0..head.header.len() {
        let result = decode(&head.header[..prefix_len]);
        let expected = if prefix_len == 0 {
            DecodeError::NotAMap
        } else {
            DecodeError::Truncated
        };
        assert_eq!(result, Err(expected), "header cut at {prefix_len}");
    }

    let longer = [frame, &[0xAA]].concat();
    let decoded = decode_head(&longer, MAX_HEADER_BYTES);
    assert_eq!(
        decoded,
        Ok(Decoded::Value {
            value: head,
            consumed: frame.len()
        })
    );
    let trailing = [head.header, &[0xAA]].concat();
    assert_eq!(
        decode(&trailing),
        Err(DecodeError::TrailingBytes { bytes: 1 })
    );

    let mut decoder = HeadDecoder::new(MAX_HEADER_BYTES);
    for (index, byte) in longer.iter().enumerate() {
        let mut chunk = Bytes::copy_from_slice(&[*byte]);
        match decoder.feed(&mut chunk).unwrap() {
            None => assert!(decoder.buffered_bytes() <= index + 1),
            Some(done) => {
                assert_eq!(
                    (done.kind, &done.header[..], index + 1),
                    (kind, head.header, frame.len())
                );
                return;
            }
        }
    }
    panic!("the head did not complete when fed byte by byte");
}
