//! Tests of the framing on local sockets.

use bytes::Bytes;
use weida_protocol::Decoded;
use weida_protocol::local::{
    ChunkDecoder, ChunkEvent, ConnectionPreface, FIN, GroupToken, MAX_PREFACE_LEN, TOKEN_LEN,
    UnknownKind, chunk_head, reset,
};

/// Feeds `reads` to a chunk decoder and returns the payload and the final event.
fn decode_all(reads: &[&[u8]]) -> (Vec<u8>, Result<Option<ChunkEvent>, UnknownKind>) {
    let mut decoder = ChunkDecoder::new();
    let mut payload = Vec::new();
    for bytes in reads {
        let mut input = Bytes::copy_from_slice(bytes);
        loop {
            match decoder.next(&mut input) {
                Ok(Some(ChunkEvent::Payload(bytes))) => payload.extend_from_slice(&bytes),
                Ok(None) => break,
                end => return (payload, end),
            }
        }
    }
    (payload, Ok(None))
}

#[test]
fn preface_kind_is_checked_on_the_first_byte() {
    let token = GroupToken::from_bytes(*b"0123456789abcdef");
    for (preface, kind) in [
        (ConnectionPreface::Transfer(token), 2),
        (ConnectionPreface::Reverse(token), 3),
    ] {
        let mut bytes = Vec::new();
        preface.encode(&mut bytes);
        assert_eq!((bytes[0], bytes.len()), (kind, MAX_PREFACE_LEN));
        for split in 0..bytes.len() {
            let missing = if split == 0 { 1 } else { bytes.len() - split };
            assert_eq!(
                ConnectionPreface::decode(&bytes[..split]),
                Ok(Decoded::NeedMore(missing))
            );
        }
        bytes.push(0);
        let expected = Decoded::Value {
            value: preface,
            consumed: MAX_PREFACE_LEN,
        };
        assert_eq!(ConnectionPreface::decode(&bytes), Ok(expected));
    }
    let control = Decoded::Value {
        value: ConnectionPreface::Control,
        consumed: 1,
    };
    assert_eq!(ConnectionPreface::decode(&[1, 2, 3]), Ok(control));
    for unknown in [0, 4, 0x57, 255] {
        assert_eq!(
            ConnectionPreface::decode(&[unknown]),
            Err(UnknownKind(unknown))
        );
    }
}

#[test]
fn token_is_redacted_in_debug_output() {
    let token = GroupToken::from_bytes([0xAB; TOKEN_LEN]);
    assert_eq!(format!("{token:?}"), "Token(..)");
}

#[test]
fn chunk_and_read_boundaries_are_ignored() {
    let mut bytes = Vec::new();
    for part in [&b"ab"[..], b"", b"cde"] {
        bytes.extend_from_slice(&chunk_head(part.len() as u32));
        bytes.extend_from_slice(part);
    }
    bytes.extend_from_slice(&FIN);
    for split in 0..bytes.len() {
        let (first, second) = bytes.split_at(split);
        let (payload, end) = decode_all(&[first, second]);
        assert_eq!(
            (&payload[..], end),
            (&b"abcde"[..], Ok(Some(ChunkEvent::Fin)))
        );
    }
    let single: Vec<&[u8]> = bytes.chunks(1).collect();
    assert_eq!(decode_all(&single).1, Ok(Some(ChunkEvent::Fin)));
    // Bytes after FIN are ignored.
    bytes.extend_from_slice(&[9, 9]);
    assert_eq!(decode_all(&[&bytes]).1, Ok(Some(ChunkEvent::Fin)));
}

#[test]
fn stream_without_fin_is_incomplete() {
    let long = chunk_head(u32::MAX);
    assert_eq!(decode_all(&[&long, b"abc"]), (b"abc".to_vec(), Ok(None)));
    assert_eq!(decode_all(&[&long[..3]]), (Vec::new(), Ok(None)));
    let code = reset(0x0102_0304_0506_0708);
    assert_eq!(code[..3], [2, 8, 7]);
    for split in 0..code.len() {
        let (first, second) = code.split_at(split);
        assert_eq!(decode_all(&[first]).1, Ok(None));
        let end = Ok(Some(ChunkEvent::Reset(0x0102_0304_0506_0708)));
        assert_eq!(decode_all(&[first, second]).1, end);
    }
    let (payload, end) = decode_all(&[&chunk_head(1), b"x", &[3]]);
    assert_eq!((&payload[..], end), (&b"x"[..], Err(UnknownKind(3))));
}
