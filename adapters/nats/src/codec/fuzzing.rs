//! The bodies of the fuzz targets. Each accepts any bytes, and panics only on a bug in the codec.

use super::{ControlOp, HeaderBlock, MessageRef};

/// Parses `data` as a sequence of server operations. Checks that each ends with a line break and is
/// incomplete without its last byte.
pub fn nats_server_ops(mut data: &[u8]) {
    let length = |src: &[u8]| {
        if MessageRef::is_at_start_of(src) {
            MessageRef::parse(src).map(|parsed| parsed.map(|(_, length)| length))
        } else {
            ControlOp::parse(src).map(|parsed| parsed.map(|(_, length)| length))
        }
    };
    while let Ok(Some(parsed)) = length(data) {
        let (op, rest) = data.split_at(parsed);
        let truncated = op
            .strip_suffix(b"\n")
            .expect("an operation ends with a line break");
        assert_eq!(length(truncated), Ok(None));
        data = rest;
    }
}

/// Parses `data` as a header block. The headers of a valid block must round-trip.
pub fn nats_headers(data: &[u8]) {
    let Ok(parsed) = HeaderBlock::parse(data) else {
        return;
    };
    let reparsed =
        HeaderBlock::parse(&parsed.headers.to_block()).expect("parsed headers can be encoded");
    assert_eq!(reparsed.headers, parsed.headers, "headers round-trip");
    assert_eq!(reparsed.status, None);
}
