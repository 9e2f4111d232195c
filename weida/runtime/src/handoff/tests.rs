//! The bytes of a hand-over, and what is refused. `[weida DR-10]`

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

fn handed(local: &str, closes: Closes) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    Handoff::new(socket, addr(local), closes).into_parts().1
}

/// A hand-over with one datagram, whatever a decent process would keep.
fn one(to: &str, bytes: &[u8]) -> Vec<u8> {
    let mut out = handed(LOCAL, Closes::default());
    put_addr(&mut out, addr(to));
    put_ip(&mut out, None);
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
    out
}

fn kind(bytes: &[u8]) -> io::ErrorKind {
    match decode(bytes, addr(LOCAL)).unwrap_err() {
        Error::Io(error) => error.kind(),
        other => panic!("{other}"),
    }
}

#[test]
fn dr_10_what_was_held_is_read_back() {
    let mut closes = Closes::default();
    closes.keep(&transmit("192.0.2.1:1024", b"first"));
    let mut second = transmit("192.0.2.2:9", b"second");
    second.src_ip = Some("127.0.0.1".parse().unwrap());
    second.segment_size = Some(6);
    closes.keep(&second);
    assert_eq!(closes.count, 2);
    let bytes = handed(LOCAL, closes);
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
    let bytes = handed(local, Closes::default());
    assert!(decode(&bytes, addr(local)).unwrap().is_empty());
}

#[test]
fn dr_10_what_is_no_close_or_does_not_fit_is_not_held() {
    let mut closes = Closes::default();
    closes.keep(&transmit("192.0.2.1:1", &[0; MAX_HELD_BYTES + 1]));
    let mut segmented = transmit("192.0.2.1:1", &[0; 100]);
    segmented.segment_size = Some(50);
    closes.keep(&segmented);
    assert_eq!(closes.count, 0);
    for _ in 0..MAX_HELD_DATAGRAMS + 5 {
        closes.keep(&transmit("192.0.2.1:1", b"x"));
    }
    assert_eq!(closes.count, MAX_HELD_DATAGRAMS);
    let bytes = handed(LOCAL, closes);
    assert_eq!(
        decode(&bytes, addr(LOCAL)).unwrap().len(),
        MAX_HELD_DATAGRAMS
    );
}

#[test]
fn dr_10_only_destinations_that_a_client_can_have_are_taken() {
    assert!(decode(&one("192.0.2.1:1", b"x"), addr(LOCAL)).is_ok());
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
        assert_eq!(kind(&one(to, b"x")), io::ErrorKind::InvalidData, "{to}");
    }
}

#[test]
fn dr_10_bytes_that_are_no_hand_over_are_refused() {
    let bytes = one("192.0.2.1:1", &[7; 40]);
    for cut in 0..bytes.len() {
        // The bare head is a hand-over of nobody.
        if cut != bytes.len() - 40 - 2 - 1 - 11 {
            assert_eq!(kind(&bytes[..cut]), io::ErrorKind::InvalidData, "{cut}");
        }
    }
    let invalid = [
        one("192.0.2.1:1", &[]),
        one("192.0.2.1:1", &[0; MAX_HELD_BYTES + 1]),
        [one("192.0.2.1:1", b"x"), vec![9]].concat(),
        [vec![FORMAT + 1], bytes[1..].to_vec()].concat(),
    ];
    for bytes in invalid {
        assert_eq!(kind(&bytes), io::ErrorKind::InvalidData);
    }
    let mut many = one("192.0.2.1:1", b"x");
    let head = handed(LOCAL, Closes::default()).len();
    let datagram = many[head..].to_vec();
    for _ in 0..MAX_HELD_DATAGRAMS {
        many.extend_from_slice(&datagram);
    }
    assert_eq!(kind(&many), io::ErrorKind::InvalidData);
    let elsewhere = handed("127.0.0.1:7444", Closes::default());
    assert_eq!(kind(&elsewhere), io::ErrorKind::InvalidInput);
}

/// The fuzz target on its committed corpus, each of it cut and changed at every
/// byte.
#[cfg(feature = "test-util")]
#[test]
fn dr_10_the_corpus_of_the_fuzz_target_is_replayed() {
    let corpus = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../compat-tests/fuzz/corpus/hand_over"
    );
    let mut replayed = 0;
    for file in std::fs::read_dir(corpus).unwrap() {
        let seed = std::fs::read(file.unwrap().path()).unwrap();
        fuzzing::hand_over(&seed);
        for at in 0..seed.len() {
            fuzzing::hand_over(&seed[..at]);
            let mut changed = seed.clone();
            for value in 0..=u8::MAX {
                changed[at] = value;
                fuzzing::hand_over(&changed);
            }
        }
        replayed += seed.len();
    }
    assert!(replayed > 0, "the corpus is empty");
}
