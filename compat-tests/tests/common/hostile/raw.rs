//! Hand-encoded frames and stream assertions for the raw QUIC peer.

use std::time::Duration;

use quinn::{ReadError, RecvStream, SendStream, VarInt};

pub(crate) use weida_compat_tests::raw_quic::{
    DialOptions, HELLO, Key, Raw, RawServer, loopback, socket, with_step_timeout,
};

/// Encodes a frame: the magic byte, `kind`, the length of `header`, and `header` itself.
pub(crate) fn frame(kind: u8, header: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x57, kind];
    match header.len() {
        short @ 0..0x40 => frame.push(u8::try_from(short).unwrap()),
        middle @ 0x40..0x4000 => {
            frame.extend((0x4000 | u16::try_from(middle).unwrap()).to_be_bytes());
        }
        long => frame.extend((0x8000_0000 | u32::try_from(long).unwrap()).to_be_bytes()),
    }
    frame.extend_from_slice(header);
    frame
}

/// Encodes a CBOR text string.
pub(crate) fn text(text: &str) -> Vec<u8> {
    let mut out = match text.len() {
        short @ 0..24 => vec![0x60 | u8::try_from(short).unwrap()],
        byte @ 24..256 => vec![0x78, u8::try_from(byte).unwrap()],
        long => {
            let [high, low] = u16::try_from(long).unwrap().to_be_bytes();
            vec![0x79, high, low]
        }
    };
    out.extend_from_slice(text.as_bytes());
    out
}

/// Encodes a DATA frame with only a path.
pub(crate) fn data(path: &str) -> Vec<u8> {
    data_with(path, 0, &[])
}

/// Encodes a DATA frame for `path`. `more` contains `count` further entries in ascending key order.
pub(crate) fn data_with(path: &str, count: u8, more: &[u8]) -> Vec<u8> {
    let mut header = vec![0xA1 + count, 0x00];
    header.extend(text(path));
    header.extend_from_slice(more);
    frame(1, &header)
}

/// Encodes a SUBSCRIBE (kind 3) or UNSUBSCRIBE (kind 4) frame.
pub(crate) fn subscription(kind: u8, path: &str, filter: &str) -> Vec<u8> {
    let mut header = vec![0xA2, 0x00];
    header.extend(text(path));
    header.push(0x01);
    header.extend(text(filter));
    frame(kind, &header)
}

/// Encodes an ERROR frame with `code`.
pub(crate) fn error(code: u8) -> Vec<u8> {
    frame(2, &[0xA1, 0x00, code])
}

/// Asserts that the peer sends STOP_SENDING with `code`.
pub(crate) async fn assert_stopped(stream: &SendStream, code: u32) {
    let found = with_step_timeout(stream.stopped()).await.unwrap();
    assert_eq!(found, Some(VarInt::from_u32(code)));
}

/// Returns `true` if the peer has not stopped the stream.
pub(crate) async fn is_unstopped(stream: &SendStream) -> bool {
    let stopped = tokio::time::timeout(Duration::ZERO, stream.stopped());
    stopped.await.is_err()
}

/// Asserts that the peer resets the stream with `code`.
pub(crate) async fn assert_reset(stream: &mut RecvStream, code: u32) {
    let mut buffer = [0; 64];
    loop {
        match with_step_timeout(stream.read(&mut buffer)).await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("a FIN instead of RESET({code})"),
            Err(ReadError::Reset(found)) => {
                assert_eq!(found, VarInt::from_u32(code));
                return;
            }
            Err(other) => panic!("{other}"),
        }
    }
}

/// Encodes a FLOW frame for `/raw`.
pub(crate) fn flow(id: u8) -> Vec<u8> {
    let header = [&[0xA2, 0x00][..], &text("/raw"), &[0x01, id]].concat();
    frame(7, &header)
}
