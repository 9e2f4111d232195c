//! The bodies of the fuzz targets. Each accepts any bytes, and panics only on a bug in the codec.

use super::{ControlOp, HeaderBlock, MessageRef};

/// Parses `data` as a server's operations. Each must end at a line break, and need all its bytes.
pub fn nats_server_ops(mut data: &[u8]) {
    let length = |src: &[u8]| match MessageRef::is_at_start_of(src) {
        true => MessageRef::parse(src).map(|parsed| parsed.map(|(_, length)| length)),
        false => ControlOp::parse(src).map(|parsed| parsed.map(|(_, length)| length)),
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

/// Any bytes as a header block: whatever is read is written and read the same again.
pub fn nats_headers(data: &[u8]) {
    let Ok(read) = HeaderBlock::parse(data) else {
        return;
    };
    let again =
        HeaderBlock::parse(&read.headers.to_block()).expect("parsed headers can be encoded");
    assert_eq!(again.headers, read.headers, "headers round-trip");
    assert_eq!((again.unreadable, again.status), (0, None));
}
