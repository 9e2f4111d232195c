//! Bodies of the fuzz targets. Each accepts arbitrary bytes and panics only if a codec invariant is
//! violated.

use bytes::{Bytes, BytesMut};
use zeroize::Zeroizing;

use super::curve::{CurveRandom, CurveSecret};
use super::{
    Command, Greeting, Handshake, Incoming, LocalPeer, Mechanism, MessageLimits, Metadata,
    Progress, SocketType, TrafficDecoder, Violation,
};

/// Checks that a greeting decodes the same at once and byte by byte.
pub fn greeting(data: &[u8]) {
    let whole = Greeting::decode(data);
    let incremental = (0..=data.len()).find_map(|length| {
        match Greeting::decode(data.get(..length).unwrap_or(data)) {
            Ok(None) => None,
            result => Some(result),
        }
    });
    assert_eq!(incremental.unwrap_or(Ok(None)), whole);
}

/// Checks that traffic decodes the same regardless of how it is split into reads.
pub fn frames(data: &[u8]) {
    let Some((&chunk_size, data)) = data.split_first() else {
        return;
    };
    let mut whole = Vec::new();
    let first = drain(
        &mut TrafficDecoder::new(MessageLimits::default(), None),
        &mut BytesMut::from(data),
        &mut whole,
    );
    let mut chunked = Vec::new();
    let mut decoder = TrafficDecoder::new(MessageLimits::default(), None);
    let mut buffer = BytesMut::new();
    let mut second = Ok(());
    for chunk in data.chunks(usize::from(chunk_size).max(1)) {
        buffer.extend_from_slice(chunk);
        second = drain(&mut decoder, &mut buffer, &mut chunked);
        if second.is_err() {
            break;
        }
    }
    assert_eq!(first.is_err(), second.is_err());
    assert_eq!(whole, chunked);
}

fn drain(
    decoder: &mut TrafficDecoder,
    buffer: &mut BytesMut,
    decoded: &mut Vec<Incoming>,
) -> Result<(), Violation> {
    while let Some(incoming) = decoder.decode(buffer)? {
        decoded.push(incoming);
    }
    Ok(())
}

/// Checks that a decoded command encodes to the same bytes.
pub fn commands(data: &[u8]) {
    let body = Bytes::copy_from_slice(data);
    if let Ok(command) = Command::decode(&body)
        && !matches!(command, Command::Unknown | Command::Error(_))
    {
        assert_eq!(command.encode_body(), body);
    }
}

/// Checks that decoded metadata encodes to the same bytes.
pub fn metadata(data: &[u8]) {
    if let Ok(metadata) =
        Metadata::decode(&Bytes::copy_from_slice(data), &Violation::MalformedReady)
    {
        let mut encoded = BytesMut::new();
        metadata.encode(&mut encoded);
        assert_eq!(&encoded[..], data);
        let _socket_type: Result<_, Violation> = metadata.socket_type();
    }
}

/// Feeds a valid greeting and then `data` to a handshake. The first byte selects the mechanism and
/// role. A CURVE handshake must never succeed.
pub fn curve_boxes(data: &[u8]) {
    let Some((&choice, data)) = data.split_first() else {
        return;
    };
    let secret = CurveSecret::from_bytes([7; 32]);
    let random = CurveRandom {
        ephemeral: CurveSecret::from_bytes([9; 32]),
        cookie_key: Zeroizing::new([1; 32]),
        first_nonce: [2; 16],
        second_nonce: [3; 16],
    };
    let server = CurveSecret::from_bytes([5; 32]).public();
    let mechanism = match choice % 5 {
        0 => Mechanism::CurveServer { secret, random },
        1 => Mechanism::CurveClient {
            secret,
            server,
            random,
        },
        2 => Mechanism::PlainServer,
        3 => Mechanism::PlainClient {
            user: Bytes::from_static(b"u"),
            password: Zeroizing::new(b"p".to_vec()),
        },
        _ => Mechanism::Null {
            authenticate: choice & 8 != 0,
        },
    };
    let is_curve = matches!(
        mechanism,
        Mechanism::CurveServer { .. } | Mechanism::CurveClient { .. }
    );
    let mut local = LocalPeer::new(SocketType::Dealer);
    local.check_identity = choice & 16 != 0;
    let mut handshake = Handshake::new(local, mechanism);
    let mut greeting = handshake.take_output().to_vec();
    if let Some(as_server) = greeting.get_mut(32) {
        *as_server = 0;
    }
    let mut buffer = BytesMut::from(&greeting[..]);
    buffer.extend_from_slice(data);
    loop {
        match handshake.advance(&mut buffer) {
            Ok(Progress::NeedMore) | Err(_) => break,
            Ok(Progress::Done(_)) => {
                assert!(!is_curve, "a CURVE handshake succeeded without the keys");
                break;
            }
            Ok(Progress::CheckIdentity) => {
                assert!(
                    !is_curve,
                    "CURVE checks the routing ID during authentication"
                );
                let accepted = handshake.accept_identity();
                drop(accepted);
                break;
            }
            Ok(Progress::Authenticate(_)) => {
                if handshake.accept().is_err() {
                    break;
                }
            }
        }
    }
}
