//! Entry point of the handoff fuzz target. Unit tests replay its corpus.

use super::{
    FORMAT, MAX_HANDOFF_DATAGRAM_BYTES, MAX_HANDOFF_DATAGRAMS, decode, is_client_address, put_addr,
    put_ip, take_addr,
};

/// Decodes `data` for the socket address that it contains.
///
/// # Panics
///
/// Panics if the decoded datagrams exceed the limits or do not survive a round trip.
pub fn hand_over(data: &[u8]) {
    let mut input = data.get(1..).unwrap_or_default();
    let Ok(local) = take_addr(&mut input) else {
        // Without a valid address, decoding fails for any socket.
        return;
    };
    let Ok(datagrams) = decode(data, local) else {
        return;
    };
    assert!(datagrams.len() <= MAX_HANDOFF_DATAGRAMS);
    let mut encoded = vec![FORMAT];
    put_addr(&mut encoded, local);
    for datagram in &datagrams {
        assert!(is_client_address(datagram.to), "{datagram:?}");
        assert_eq!(datagram.to.is_ipv4(), local.is_ipv4());
        assert!((1..=MAX_HANDOFF_DATAGRAM_BYTES).contains(&datagram.bytes.len()));
        put_addr(&mut encoded, datagram.to);
        put_ip(&mut encoded, datagram.from);
        // The length is at most 1500.
        let len = datagram.bytes.len() as u16;
        encoded.extend_from_slice(&len.to_be_bytes());
        encoded.extend_from_slice(datagram.bytes);
    }
    assert_eq!(encoded.len(), data.len(), "nothing is skipped");
    let read = decode(&encoded, local);
    assert!(read.is_ok_and(|read| read == datagrams));
}
