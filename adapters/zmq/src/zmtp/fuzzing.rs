//! Bodies of the fuzz targets: each takes any bytes and panics only when a law of the codec is broken.

use bytes::{Bytes, BytesMut};
use zeroize::Zeroizing;

use super::curve::{CurveRandom, CurveSecret};
use super::{
    Command, FrameDecoder, Greeting, Handshake, Incoming, Limits, LocalPeer, Mechanism, Metadata,
    Progress, SocketType, TrafficDecoder, Violation,
};

/// Any bytes as a greeting: judged the same whole and octet by octet.
pub fn greeting(data: &[u8]) {
    let whole = Greeting::decode(data);
    let grown = (0..=data.len()).find_map(|length| {
        match Greeting::decode(data.get(..length).unwrap_or(data)) {
            Ok(None) => None,
            judged => Some(judged),
        }
    });
    assert_eq!(grown.unwrap_or(Ok(None)), whole);
}

/// Any bytes as traffic, split at any place: the same messages and commands come out.
pub fn frames(data: &[u8]) {
    let Some((&cut, data)) = data.split_first() else {
        return;
    };
    let mut whole = Vec::new();
    let first = drain(
        &mut TrafficDecoder::new(Limits::default(), None),
        &mut BytesMut::from(data),
        &mut whole,
    );
    let mut pieces = Vec::new();
    let mut decoder = TrafficDecoder::new(Limits::default(), None);
    let mut buffer = BytesMut::new();
    let mut second = Ok(());
    for chunk in data.chunks(usize::from(cut).max(1)) {
        buffer.extend_from_slice(chunk);
        second = drain(&mut decoder, &mut buffer, &mut pieces);
        if second.is_err() {
            break;
        }
    }
    assert_eq!(first.is_err(), second.is_err());
    assert_eq!(whole, pieces);
}

fn drain(
    decoder: &mut TrafficDecoder,
    buffer: &mut BytesMut,
    seen: &mut Vec<Incoming>,
) -> Result<(), Violation> {
    while let Some(incoming) = decoder.decode(buffer)? {
        seen.push(incoming);
    }
    Ok(())
}

/// Any bytes as the body of a command.
pub fn commands(data: &[u8]) {
    let body = Bytes::copy_from_slice(data);
    if let Ok(command) = Command::decode(&body)
        && !matches!(command, Command::Unknown | Command::Error(_))
    {
        assert_eq!(command.encode_body(), body);
    }
}

/// Any bytes as metadata.
pub fn metadata(data: &[u8]) {
    if let Ok(metadata) =
        Metadata::decode(&Bytes::copy_from_slice(data), &Violation::MalformedReady)
    {
        let mut again = BytesMut::new();
        metadata.encode(&mut again);
        assert_eq!(&again[..], data);
        let _known: Result<_, Violation> = metadata.socket_type();
    }
}

/// Any bytes after a good greeting, to each role of each mechanism; the first byte chooses. None may be admitted
/// under CURVE without the keys.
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
    let mut ours = handshake.take_output().to_vec();
    if let Some(as_server) = ours.get_mut(32) {
        *as_server = 0;
    }
    let mut buffer = BytesMut::from(&ours[..]);
    buffer.extend_from_slice(data);
    loop {
        match handshake.advance(&mut buffer) {
            Ok(Progress::NeedMore) | Err(_) => break,
            Ok(Progress::Done(_)) => {
                assert!(!is_curve, "a CURVE handshake succeeded without the keys");
                break;
            }
            Ok(Progress::Admit) => {
                assert!(
                    !is_curve,
                    "CURVE checks the routing ID during authentication"
                );
                let admitted = handshake.admit();
                drop(admitted);
                break;
            }
            Ok(Progress::Authenticate(_)) => {
                if handshake.accept().is_err() {
                    break;
                }
            }
        }
    }
    assert!(FrameDecoder::new(1).decode(&mut BytesMut::new()).is_ok());
}
