//! Tests for the handoff encoding.

use super::*;

const LOCAL: &str = "127.0.0.1:7443";

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn transmit<'a>(to: &str, bytes: &'a [u8]) -> Transmit<'a> {
    Transmit {
        destination: addr(to),
        ecn: None,
        contents: bytes,
        segment_size: None,
        src_ip: None,
    }
}

fn encode(local: &str, close_packets: ClosePackets) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    Handoff::new(socket, addr(local), close_packets)
        .into_parts()
        .1
}

/// Encodes a handoff with one datagram, bypassing the encoder's checks.
fn encode_one(to: &str, bytes: &[u8]) -> Vec<u8> {
    let mut out = encode(LOCAL, ClosePackets::default());
    put_addr(&mut out, addr(to));
    put_ip(&mut out, None);
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
    out
}

fn error_kind(bytes: &[u8]) -> io::ErrorKind {
    match decode(bytes, addr(LOCAL)).unwrap_err() {
        Error::Io(error) => error.kind(),
        other => panic!("{other}"),
    }
}

#[test]
fn close_packets_round_trip() {
    let mut close_packets = ClosePackets::default();
    close_packets.push(&transmit("192.0.2.1:1024", b"first"));
    let mut second = transmit("192.0.2.2:9", b"second");
    second.src_ip = Some("127.0.0.1".parse().unwrap());
    second.segment_size = Some(6);
    close_packets.push(&second);
    assert_eq!(close_packets.count, 2);
    let bytes = encode(LOCAL, close_packets);
    let read = decode(&bytes, addr(LOCAL)).unwrap();
    assert_eq!(read.len(), 2);
    assert_eq!(
        (read[0].to, read[0].bytes),
        (addr("192.0.2.1:1024"), &b"first"[..])
    );
    assert_eq!(
        (read[1].from, read[1].bytes),
        (second.src_ip, &b"second"[..])
    );
    let local = "[fe80::1%3]:7443";
    let bytes = encode(local, ClosePackets::default());
    assert!(decode(&bytes, addr(local)).unwrap().is_empty());
}

#[test]
fn segmented_oversized_and_excess_datagrams_are_skipped() {
    let mut close_packets = ClosePackets::default();
    close_packets.push(&transmit(
        "192.0.2.1:1",
        &[0; MAX_HANDOFF_DATAGRAM_BYTES + 1],
    ));
    let mut segmented = transmit("192.0.2.1:1", &[0; 100]);
    segmented.segment_size = Some(50);
    close_packets.push(&segmented);
    assert_eq!(close_packets.count, 0);
    for _ in 0..MAX_HANDOFF_DATAGRAMS + 5 {
        close_packets.push(&transmit("192.0.2.1:1", b"x"));
    }
    assert_eq!(close_packets.count, MAX_HANDOFF_DATAGRAMS);
    let bytes = encode(LOCAL, close_packets);
    assert_eq!(
        decode(&bytes, addr(LOCAL)).unwrap().len(),
        MAX_HANDOFF_DATAGRAMS
    );
}

#[test]
fn invalid_destination_addresses_are_rejected() {
    assert!(decode(&encode_one("192.0.2.1:1", b"x"), addr(LOCAL)).is_ok());
    for to in [
        "192.0.2.1:0",
        "0.0.0.0:9",
        "255.255.255.255:9",
        "224.0.0.1:9",
        "[ff02::1]:9",
        "[::]:9",
        "[::ffff:224.0.0.1]:9",
        "[2001:db8::1]:9",
    ] {
        assert_eq!(
            error_kind(&encode_one(to, b"x")),
            io::ErrorKind::InvalidData,
            "{to}"
        );
    }
}

#[test]
fn malformed_handoff_is_rejected() {
    let bytes = encode_one("192.0.2.1:1", &[7; 40]);
    for len in 0..bytes.len() {
        // The header alone is a valid, empty handoff.
        if len != bytes.len() - 40 - 2 - 1 - 11 {
            assert_eq!(
                error_kind(&bytes[..len]),
                io::ErrorKind::InvalidData,
                "{len}"
            );
        }
    }
    let invalid = [
        encode_one("192.0.2.1:1", &[]),
        encode_one("192.0.2.1:1", &[0; MAX_HANDOFF_DATAGRAM_BYTES + 1]),
        [encode_one("192.0.2.1:1", b"x"), vec![9]].concat(),
        [vec![FORMAT + 1], bytes[1..].to_vec()].concat(),
    ];
    for bytes in invalid {
        assert_eq!(error_kind(&bytes), io::ErrorKind::InvalidData);
    }
    let mut many = encode_one("192.0.2.1:1", b"x");
    let head = encode(LOCAL, ClosePackets::default()).len();
    let datagram = many[head..].to_vec();
    for _ in 0..MAX_HANDOFF_DATAGRAMS {
        many.extend_from_slice(&datagram);
    }
    assert_eq!(error_kind(&many), io::ErrorKind::InvalidData);
    let other_socket = encode("127.0.0.1:7444", ClosePackets::default());
    assert_eq!(error_kind(&other_socket), io::ErrorKind::InvalidInput);
}

/// Runs the fuzz target on every seed, truncated and mutated at every byte.
#[cfg(feature = "test-util")]
#[test]
fn fuzz_corpus_replays_without_panics() {
    let corpus = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../compat-tests/fuzz/corpus/hand_over"
    );
    let mut replayed = 0;
    for file in std::fs::read_dir(corpus).unwrap() {
        let seed = std::fs::read(file.unwrap().path()).unwrap();
        fuzzing::hand_over(&seed);
        for index in 0..seed.len() {
            fuzzing::hand_over(&seed[..index]);
            let mut changed = seed.clone();
            for value in 0..=u8::MAX {
                changed[index] = value;
                fuzzing::hand_over(&changed);
            }
        }
        replayed += seed.len();
    }
    assert!(replayed > 0, "the corpus is empty");
}
