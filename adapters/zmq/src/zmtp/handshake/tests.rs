//! Tests of the handshake state machine: all mechanisms, their wire format, and hostile peers.

use super::*;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random(seed: u8) -> CurveRandom {
    CurveRandom {
        ephemeral: CurveSecret::from_bytes([seed; 32]),
        cookie_key: Zeroizing::new([seed.wrapping_add(1); 32]),
        first_nonce: [seed.wrapping_add(2); 16],
        second_nonce: [seed.wrapping_add(3); 16],
    }
}

fn client_secret() -> CurveSecret {
    CurveSecret::from_bytes([0x11; 32])
}

fn server_secret() -> CurveSecret {
    CurveSecret::from_bytes([0x22; 32])
}

fn curve_client() -> Mechanism {
    Mechanism::CurveClient {
        secret: client_secret(),
        server: server_secret().public(),
        random: random(0x33),
    }
}

fn curve_server() -> Mechanism {
    Mechanism::CurveServer {
        secret: server_secret(),
        random: random(0x44),
    }
}

fn plain_client() -> Mechanism {
    Mechanism::PlainClient {
        user: Bytes::from_static(b"ann"),
        password: Zeroizing::new(b"pw".to_vec()),
    }
}

/// Two connected handshakes, with their unread input and a transcript of their output.
struct HandshakePair {
    sides: [Handshake; 2],
    inbox: [BytesMut; 2],
    sent: [Vec<u8>; 2],
    auth_requests: Vec<Credentials>,
}

impl HandshakePair {
    fn new(a: (SocketType, Mechanism), b: (SocketType, Mechanism)) -> Self {
        let end = |(kind, mechanism)| Handshake::new(LocalPeer::new(kind), mechanism);
        Self {
            sides: [end(a), end(b)],
            inbox: [BytesMut::new(), BytesMut::new()],
            sent: [Vec::new(), Vec::new()],
            auth_requests: Vec::new(),
        }
    }

    /// Runs until both sides finish or one fails, transferring `chunk` bytes at a time.
    fn run(&mut self, chunk: usize) -> Result<[Box<Established>; 2], (usize, Violation)> {
        let mut done = [None, None];
        let mut wire: [BytesMut; 2] = [BytesMut::new(), BytesMut::new()];
        for _ in 0..100_000 {
            for side in 0..2 {
                let out = self.sides[side].take_output();
                self.sent[side].extend_from_slice(&out);
                wire[1 - side].extend_from_slice(&out);
            }
            for side in 0..2 {
                let count = chunk.min(wire[side].len());
                let input = wire[side].split_to(count);
                self.inbox[side].extend_from_slice(&input);
                if done[side].is_some() {
                    continue;
                }
                match self.sides[side].advance(&mut self.inbox[side]) {
                    Ok(Progress::NeedMore) => {}
                    Ok(Progress::Done(established)) => done[side] = Some(established),
                    Ok(Progress::CheckIdentity) => {
                        let accepted = self.sides[side].accept_identity();
                        done[side] = Some(accepted.map_err(|error| (side, error))?);
                    }
                    Ok(Progress::Authenticate(credentials)) => {
                        self.auth_requests.push(credentials);
                        done[side] = self.sides[side].accept().map_err(|error| (side, error))?;
                    }
                    Err(violation) => return Err((side, violation)),
                }
            }
            if let [Some(_), Some(_)] = done {
                let [Some(a), Some(b)] = done else {
                    unreachable!()
                };
                return Ok([a, b]);
            }
        }
        panic!("the handshake did not finish: sent {:?}", self.sent);
    }
}

#[test]
fn null_handshake_matches_the_wire_format() {
    let mut sub = Handshake::new(
        LocalPeer::new(SocketType::Sub),
        Mechanism::Null {
            authenticate: false,
        },
    );
    let mut peer = Handshake::new(
        LocalPeer::new(SocketType::Pub),
        Mechanism::Null {
            authenticate: false,
        },
    );
    let mut wire = BytesMut::from(&peer.take_output()[..]);
    assert!(matches!(sub.advance(&mut wire), Ok(Progress::NeedMore)));
    let out = hex(&sub.take_output());
    let greeting = format!(
        "ff{}7f03014e554c4c{}00{}",
        "00".repeat(8),
        "00".repeat(16),
        "00".repeat(31)
    );
    let ready = hex(b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB");
    assert_eq!(out, greeting + &ready);
}

#[test]
fn ready_metadata_matches_the_wire_format() {
    let mut local = BytesMut::new();
    local.put_slice(&LocalPeer::new(SocketType::Pull).metadata());
    assert_eq!(&local[..], b"\x0bSocket-Type\0\0\0\x04PULL");
}

#[test]
fn null_handshake_succeeds_with_any_chunk_size() {
    for chunk in [1, 3, 64, 10_000] {
        let mut pair = HandshakePair::new(
            (
                SocketType::Req,
                Mechanism::Null {
                    authenticate: false,
                },
            ),
            (
                SocketType::Router,
                Mechanism::Null {
                    authenticate: false,
                },
            ),
        );
        let [a, b] = pair.run(chunk).unwrap();
        assert_eq!(a.socket_type, Some(SocketType::Router));
        assert_eq!(b.socket_type, Some(SocketType::Req));
        assert!(a.is_zmtp_3_1 && b.is_zmtp_3_1);
    }
}

#[test]
fn null_with_zap_sends_ready_only_after_authentication() {
    let mut server = Handshake::new(
        LocalPeer::new(SocketType::Pull),
        Mechanism::Null { authenticate: true },
    );
    let mut client = Handshake::new(
        LocalPeer::new(SocketType::Push),
        Mechanism::Null {
            authenticate: false,
        },
    );
    let mut wire = BytesMut::from(&client.take_output()[..]);
    let greeting = server.take_output();
    assert!(matches!(
        server.advance(&mut wire),
        Ok(Progress::Authenticate(Credentials::Null))
    ));
    assert!(server.take_output().is_empty(), "no READY yet");
    client.advance(&mut BytesMut::from(&greeting[..])).unwrap();
    server.accept().unwrap();
    assert!(server.take_output().starts_with(b"\x04\x1a\x05READY"));
    let done = server
        .advance(&mut BytesMut::from(&client.take_output()[..]))
        .unwrap();
    assert!(matches!(done, Progress::Done(_)));
}

#[test]
fn rejection_sends_the_zap_status() {
    for (status, wire) in [
        (300, &b""[..]),
        (400, b"\x04\x0a\x05ERROR\x03400"),
        (500, b"\x04\x0a\x05ERROR\x03500"),
    ] {
        let mut server = Handshake::new(
            LocalPeer::new(SocketType::Pull),
            Mechanism::Null { authenticate: true },
        );
        let greeting = server.take_output();
        server.advance(&mut BytesMut::from(&greeting[..])).unwrap();
        assert_eq!(
            server.refuse(status),
            Violation::AuthenticationRefused { status }
        );
        assert_eq!(&server.take_output()[..], wire);
    }
}

#[test]
fn plain_handshake_matches_the_wire_format() {
    let mut pair = HandshakePair::new(
        (SocketType::Push, plain_client()),
        (SocketType::Pull, Mechanism::PlainServer),
    );
    pair.run(7).unwrap();
    assert_eq!(
        pair.auth_requests,
        [Credentials::Plain {
            user: Bytes::from_static(b"ann"),
            password: Zeroizing::new(b"pw".to_vec())
        }]
    );
    assert_eq!(
        &pair.sent[0][64..],
        b"\x04\x0d\x05HELLO\x03ann\x02pw\x04\x1d\x08INITIATE\x0bSocket-Type\0\0\0\x04PUSH"
    );
    assert_eq!(
        &pair.sent[1][64..],
        b"\x04\x08\x07WELCOME\x04\x1a\x05READY\x0bSocket-Type\0\0\0\x04PULL"
    );
    assert_eq!((pair.sent[0][32], pair.sent[1][32]), (0, 1), "as-server");
}

/// Covers libzmq 4.3.5's malformed ERROR as well as the standard one.
#[test]
fn plain_client_accepts_both_error_encodings() {
    for refusal in [&b"\x04\x09^RROR\x03400"[..], b"\x04\x0a\x05ERROR\x03400"] {
        let mut client = Handshake::new(LocalPeer::new(SocketType::Push), plain_client());
        let mut wire = BytesMut::from(&Greeting::new(MechanismName::PLAIN, true).encode()[..]);
        wire.put_slice(refusal);
        let reason = "400".to_owned();
        assert_eq!(
            client.advance(&mut wire).unwrap_err(),
            Violation::PeerError { reason }
        );
    }
}

#[test]
fn malformed_plain_hello_is_rejected() {
    for hello in [
        &b"\x04\x0b\x05HELLO\x03ann\xff"[..],
        b"\x04\x0c\x05HELLO\x01a\x01bXX",
        b"\x04\x06\x05HELLO",
    ] {
        let mut server = Handshake::new(LocalPeer::new(SocketType::Pull), Mechanism::PlainServer);
        let mut wire = BytesMut::from(&Greeting::new(MechanismName::PLAIN, false).encode()[..]);
        wire.put_slice(hello);
        assert_eq!(
            server.advance(&mut wire).unwrap_err(),
            Violation::MalformedHello
        );
    }
}

#[test]
fn curve_command_sizes_match_the_rfc() {
    let mut pair = HandshakePair::new(
        (SocketType::Dealer, curve_client()),
        (SocketType::Router, curve_server()),
    );
    let [client, server] = pair.run(5).unwrap();
    assert_eq!(server.curve_key, Some(client_secret().public()));
    assert_eq!(
        pair.auth_requests,
        [Credentials::Curve(client_secret().public())]
    );
    assert!(client.encryptor.is_some() && server.decryptor.is_some());
    let from_client = &pair.sent[0][64..];
    assert_eq!(from_client[..2], [0x04, 200]);
    assert_eq!(&from_client[2..10], b"\x05HELLO\x01\x00");
    let initiate = &from_client[202..];
    let metadata = LocalPeer::new(SocketType::Dealer).metadata().len();
    assert_eq!(initiate[0], 0x06, "INITIATE is long");
    assert_eq!(initiate.len(), 9 + 257 + metadata);
    let from_server = &pair.sent[1][64..];
    assert_eq!(from_server[..2], [0x04, 168]);
    assert_eq!(&from_server[2..10], b"\x07WELCOME");
    assert_eq!(
        from_server.len(),
        170 + 2 + 30 + LocalPeer::new(SocketType::Router).metadata().len()
    );
}

fn established_curve() -> [Box<Established>; 2] {
    HandshakePair::new(
        (SocketType::Dealer, curve_client()),
        (SocketType::Router, curve_server()),
    )
    .run(10_000)
    .unwrap()
}

#[test]
fn curve_encrypts_messages_in_both_directions() {
    use super::super::traffic::{
        Incoming, MessageLimits, TrafficDecoder, encode_frame, encode_message,
    };
    use crate::zmtp::Frames;

    let [client, server] = established_curve();
    let sides = [
        (client.encryptor, server.decryptor),
        (server.encryptor, client.decryptor),
    ];
    for (mut encryptor, decryptor) in sides {
        let mut wire = BytesMut::new();
        let message = Frames::many(vec![
            Bytes::from_static(b"topic"),
            Bytes::from_static(b"payload"),
        ]);
        encode_message(encryptor.as_mut(), &message, &mut wire).unwrap();
        encode_frame(
            encryptor.as_mut(),
            FrameFlags::COMMAND,
            b"\x04PONG",
            &mut wire,
        )
        .unwrap();
        assert_eq!(
            wire[..2],
            [0x00, 33 + 5],
            "a MESSAGE travels in a message frame"
        );
        assert!(!wire.windows(5).any(|window| window == b"topic"));
        let mut decoder = TrafficDecoder::new(MessageLimits::default(), decryptor);
        assert_eq!(
            decoder.decode(&mut wire),
            Ok(Some(Incoming::Message(message)))
        );
        assert_eq!(
            decoder.decode(&mut wire),
            Ok(Some(Incoming::Command(Command::Pong(Bytes::new()))))
        );
    }
}

#[test]
fn curve_rejects_replayed_altered_and_cleartext_messages() {
    let [client, server] = established_curve();
    let mut encryptor = client.encryptor.unwrap();
    let mut decryptor = server.decryptor.unwrap();
    let mut body = BytesMut::new();
    encryptor.encrypt(0, b"x", &mut body).unwrap();
    let mut altered = body.clone();
    altered[30] ^= 1;
    assert_eq!(decryptor.decrypt(altered), Err(Violation::Cryptographic));
    assert_eq!(
        decryptor.decrypt(body.clone()).unwrap(),
        (0, Bytes::from_static(b"x"))
    );
    assert_eq!(decryptor.decrypt(body), Err(Violation::InvalidSequence));
    assert_eq!(
        decryptor.decrypt(BytesMut::from(&b"clear text"[..])),
        Err(Violation::UnexpectedMessage)
    );
    assert_eq!(
        decryptor.decrypt(BytesMut::from(&b"\x07MESSAGE short"[..])),
        Err(Violation::MalformedMessage)
    );
}

#[test]
fn curve_rejects_invalid_payload_flags() {
    use super::super::traffic::{MessageLimits, TrafficDecoder};

    for bits in [3, 4, 8, 0x80] {
        let [client, server] = established_curve();
        let mut wire = BytesMut::new();
        frame::encode_header(FrameFlags::LAST, CurveEncryptor::sealed_bytes(1), &mut wire);
        client
            .encryptor
            .unwrap()
            .encrypt(bits, b"x", &mut wire)
            .unwrap();
        let mut decoder = TrafficDecoder::new(MessageLimits::default(), server.decryptor);
        assert_eq!(
            decoder.decode(&mut wire),
            Err(Violation::MalformedMessage),
            "{bits:#x}"
        );
    }
}

#[test]
fn wrong_server_key_fails_at_hello() {
    let wrong = Mechanism::CurveClient {
        secret: client_secret(),
        server: client_secret().public(),
        random: random(0x33),
    };
    let mut pair = HandshakePair::new(
        (SocketType::Dealer, wrong),
        (SocketType::Router, curve_server()),
    );
    assert_eq!(pair.run(10_000).unwrap_err(), (1, Violation::Cryptographic));
}

#[test]
fn replayed_initiate_fails_on_another_connection() {
    let mut pair = HandshakePair::new(
        (SocketType::Dealer, curve_client()),
        (SocketType::Router, curve_server()),
    );
    pair.run(10_000).unwrap();
    let recorded = pair.sent[0].clone();
    let mut victim = Handshake::new(
        LocalPeer::new(SocketType::Router),
        Mechanism::CurveServer {
            secret: server_secret(),
            random: random(0x77),
        },
    );
    let result = victim.advance(&mut BytesMut::from(&recorded[..]));
    assert_eq!(result.unwrap_err(), Violation::KeyExchange);
}

/// The vouch must name the server's long-term key, not only the client's transient key.
#[test]
fn vouch_for_another_server_is_rejected() {
    let mut server = CurveServer::new(server_secret(), random(0x44));
    let mut client = CurveClient::new(client_secret(), server_secret().public(), random(0x33));
    let welcome = server.hello(&client.hello()).unwrap();
    let cookie = client.welcome(&welcome).unwrap();
    client.server = CurveSecret::from_bytes([0x55; 32]).public();
    let initiate = client.initiate(&cookie, b"");
    assert_eq!(
        server.initiate(&initiate).unwrap_err(),
        Violation::KeyExchange
    );
}

#[test]
fn curve_sizes_and_version_are_checked() {
    let hello = CurveClient::new(client_secret(), server_secret().public(), random(0x33)).hello();
    let hello_error = |body: &[u8]| {
        CurveServer::new(server_secret(), random(0x44))
            .hello(body)
            .unwrap_err()
    };
    for length in 0..200 {
        assert_eq!(
            hello_error(&hello[..length]),
            Violation::MalformedHello,
            "{length}"
        );
    }
    let mut version = hello.clone();
    version[6] = 2;
    assert_eq!(hello_error(&version), Violation::MalformedHello);
    let mut altered = hello;
    altered[199] ^= 1;
    assert_eq!(hello_error(&altered), Violation::Cryptographic);
}

#[test]
fn incompatible_socket_type_gets_error_before_ready() {
    for (kind, client, server) in [
        (SocketType::Push, plain_client(), Mechanism::PlainServer),
        (SocketType::Push, curve_client(), curve_server()),
    ] {
        let mut pair = HandshakePair::new((kind, client), (SocketType::Rep, server));
        let (side, violation) = pair.run(10_000).unwrap_err();
        assert_eq!(side, 1);
        let theirs = SocketType::Push;
        assert_eq!(
            violation,
            Violation::IncompatibleSocketType {
                ours: SocketType::Rep,
                theirs
            }
        );
        let out = pair.sides[1].take_output();
        assert_eq!(&out[..], b"\x04\x1f\x05ERROR\x18incompatible socket type");
    }
}

fn advance_null_router(after_greeting: &[u8]) -> Result<Progress, Violation> {
    let mut router = Handshake::new(
        LocalPeer::new(SocketType::Router),
        Mechanism::Null {
            authenticate: false,
        },
    );
    let mut wire = BytesMut::from(&Greeting::new(MechanismName::NULL, false).encode()[..]);
    wire.put_slice(after_greeting);
    router.advance(&mut wire)
}

fn ready_with_identity(identity: &[u8]) -> Vec<u8> {
    let mut body = BytesMut::from(&b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity"[..]);
    body.put_u32(identity.len().try_into().unwrap());
    body.put_slice(identity);
    let mut wire = BytesMut::new();
    frame::encode(FrameFlags::COMMAND, &body, &mut wire);
    wire.to_vec()
}

#[test]
fn routing_id_length_and_first_byte_are_validated() {
    assert!(
        matches!(
            advance_null_router(&ready_with_identity(b"")),
            Ok(Progress::Done(_))
        ),
        "empty means none"
    );
    assert!(matches!(
        advance_null_router(&ready_with_identity(&[1; 255])),
        Ok(Progress::Done(_))
    ));
    for bad in [vec![1; 256], vec![0, 1, 2, 3, 4]] {
        let result = advance_null_router(&ready_with_identity(&bad));
        assert_eq!(
            result.unwrap_err(),
            Violation::InvalidMetadata { reason: "Identity" }
        );
    }
}

#[test]
fn traffic_during_the_handshake_is_rejected() {
    assert_eq!(
        advance_null_router(b"\x00\x01x").unwrap_err(),
        Violation::UnexpectedMessage
    );
    for command in [
        &b"\x04\x03\x02HI"[..],
        b"\x04\x07\x04PING\0\0",
        b"\x04\x0b\x09SUBSCRIBEA",
    ] {
        assert!(matches!(
            advance_null_router(command),
            Err(Violation::UnexpectedCommand { .. })
        ));
    }
    let reason = "no".to_owned();
    assert_eq!(
        advance_null_router(b"\x04\x09\x05ERROR\x02no").unwrap_err(),
        Violation::PeerError { reason }
    );
    assert_eq!(
        advance_null_router(b"\x04\x08\x05ERROR\x09n").unwrap_err(),
        Violation::MalformedError
    );
}

#[test]
fn a_handshake_command_is_at_most_64_kib() {
    let wire = [0x06, 0, 0, 0, 0, 0, 1, 0, 1];
    assert!(matches!(
        advance_null_router(&wire),
        Err(Violation::TooLarge {
            max_bytes: 65_536,
            ..
        })
    ));
}

#[test]
fn two_servers_are_rejected() {
    let mut server = Handshake::new(LocalPeer::new(SocketType::Pull), Mechanism::PlainServer);
    let mut wire = BytesMut::from(&Greeting::new(MechanismName::PLAIN, true).encode()[..]);
    assert_eq!(
        server.advance(&mut wire).unwrap_err(),
        Violation::BothServers
    );
}

#[test]
fn mechanism_mismatch_is_rejected() {
    let mut server = Handshake::new(LocalPeer::new(SocketType::Pull), Mechanism::PlainServer);
    let mut wire = BytesMut::from(&Greeting::new(MechanismName::NULL, false).encode()[..]);
    assert_eq!(
        server.advance(&mut wire).unwrap_err(),
        Violation::MechanismMismatch
    );
}

#[test]
fn debug_output_omits_secrets() {
    let text = format!(
        "{:?} {:?} {:?}",
        client_secret(),
        curve_client(),
        plain_client()
    );
    assert!(!text.contains("17") && !text.contains("pw"), "{text}");
}

#[test]
fn routing_id_can_be_checked_before_ready() {
    for (mechanism, greeting) in [
        (
            Mechanism::Null {
                authenticate: false,
            },
            MechanismName::NULL,
        ),
        (Mechanism::Null { authenticate: true }, MechanismName::NULL),
    ] {
        let mut local = LocalPeer::new(SocketType::Router);
        local.check_identity = true;
        let mut router = Handshake::new(local, mechanism);
        router.take_output();
        let mut wire = BytesMut::from(&Greeting::new(greeting, false).encode()[..]);
        wire.put_slice(&ready_with_identity(b"ann"));
        let mut progress = router.advance(&mut wire).unwrap();
        if let Progress::Authenticate(_) = progress {
            assert!(router.accept().unwrap().is_none());
            progress = router.advance(&mut wire).unwrap();
        }
        assert!(matches!(progress, Progress::CheckIdentity));
        assert_eq!(router.announced_identity().unwrap(), "ann");
        assert!(router.take_output().is_empty(), "no READY yet");
        assert_eq!(router.accept_identity().unwrap().identity, "ann");
        assert!(!router.take_output().is_empty());
        assert!(router.accept_identity().is_err());
    }
}

#[test]
fn plain_handshake_succeeds_with_identity_check() {
    let mut local = LocalPeer::new(SocketType::Router);
    local.check_identity = true;
    let mut pair = HandshakePair::new(
        (SocketType::Dealer, plain_client()),
        (SocketType::Router, Mechanism::PlainServer),
    );
    pair.sides[1] = Handshake::new(local, Mechanism::PlainServer);
    assert_eq!(
        pair.run(3).unwrap()[1].socket_type,
        Some(SocketType::Dealer)
    );
}
