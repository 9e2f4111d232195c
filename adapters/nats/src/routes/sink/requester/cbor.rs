//! Joins several replies into one, for requesters that can receive only one.

use bytes::{BufMut, Bytes, BytesMut};

/// Encodes a CBOR array of byte strings (RFC 8949 §3).
pub(super) fn cbor_array(items: &[Bytes]) -> Bytes {
    let bytes = items.iter().map(|item| item.len() + 9).sum::<usize>();
    let mut out = BytesMut::with_capacity(bytes + 9);
    write_cbor_header(&mut out, 4, items.len());
    for item in items {
        write_cbor_header(&mut out, 2, item.len());
        out.put_slice(item);
    }
    out.freeze()
}

/// Writes the major type and length of a CBOR item in the shortest form.
fn write_cbor_header(out: &mut BytesMut, major_type: u8, length: usize) {
    let length = (length as u64).to_be_bytes();
    let (info, argument): (u8, &[u8]) = match &length {
        [0, 0, 0, 0, 0, 0, 0, small @ ..24] => (*small, &[]),
        [0, 0, 0, 0, 0, 0, 0, rest @ ..] => (24, rest),
        [0, 0, 0, 0, 0, 0, rest @ ..] => (25, rest),
        [0, 0, 0, 0, rest @ ..] => (26, rest),
        all => (27, all),
    };
    out.put_u8(major_type << 5 | info);
    out.put_slice(argument);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_encoded_as_a_cbor_array() {
        let encode = |items: &[&'static [u8]]| {
            let items: Vec<Bytes> = items.iter().copied().map(Bytes::from_static).collect();
            cbor_array(&items)
        };
        assert_eq!(&*encode(&[b"a", b"", b"bc"]), b"\x83\x41a\x40\x42bc");
        assert_eq!(encode(&[&[0; 24]])[..3], [0x81, 0x58, 24]);
        assert_eq!(encode(&[&[0; 256]])[..4], [0x81, 0x59, 1, 0]);
    }
}
