//! Properties that a peer states in READY or INITIATE. [zmq 2.4]

use bytes::{BufMut, Bytes, BytesMut};

use super::command::put_name;
use super::reader::Reader;
use super::{SocketType, Violation};

/// Most properties of one peer.
pub const MAX_PROPERTIES: usize = 64;
/// Most octets of one property list.
pub const MAX_METADATA_BYTES: usize = 64 * 1024;

/// Named values; names are compared without case.
///
/// All of it is a claim of the peer. It says nothing about who the peer is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metadata {
    properties: Vec<(String, Bytes)>,
}

impl Metadata {
    /// No property.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            properties: Vec::new(),
        }
    }

    /// Adds a property.
    ///
    /// # Errors
    ///
    /// [`Violation::InvalidMetadata`] when the name is empty, longer than 255 octets or has other characters than
    /// `A-Z a-z 0-9 - _ . +`, when the value is above 64 KiB, or when there are 64 properties already.
    pub fn push(&mut self, name: &str, value: Bytes) -> Result<(), Violation> {
        if !is_name(name.as_bytes()) {
            return Err(Violation::InvalidMetadata {
                fact: "invalid property name",
            });
        }
        if value.len() > MAX_METADATA_BYTES || self.properties.len() >= MAX_PROPERTIES {
            return Err(Violation::InvalidMetadata {
                fact: "more than 64 properties, or a value larger than 64 KiB",
            });
        }
        self.properties.push((name.to_owned(), value));
        Ok(())
    }

    /// The first value of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.properties
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }

    /// All properties in the order they came.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.properties
            .iter()
            .map(|(name, value)| (name.as_str(), value))
    }

    /// Writes the list.
    pub fn encode(&self, out: &mut BytesMut) {
        for (name, value) in &self.properties {
            put_name(name.as_bytes(), out);
            out.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
            out.put_slice(value);
        }
    }

    /// Reads a list that fills the body to its last octet.
    ///
    /// # Errors
    ///
    /// `malformed` for what does not parse, [`Violation::InvalidMetadata`] for a breach of a limit or a repeated
    /// Socket-Type.
    pub fn decode(body: &Bytes, malformed: &Violation) -> Result<Self, Violation> {
        if body.len() > MAX_METADATA_BYTES {
            return Err(Violation::InvalidMetadata {
                fact: "larger than 64 KiB",
            });
        }
        let mut reader = Reader::new(body);
        let mut metadata = Self::new();
        while !reader.is_empty() {
            let (name, value) = property(&mut reader).ok_or_else(|| malformed.clone())?;
            if !is_name(name) {
                return Err(malformed.clone());
            }
            if metadata.properties.len() >= MAX_PROPERTIES {
                return Err(Violation::InvalidMetadata {
                    fact: "more than 64 properties",
                });
            }
            let name = String::from_utf8_lossy(name).into_owned();
            if name.eq_ignore_ascii_case(SOCKET_TYPE) && metadata.get(SOCKET_TYPE).is_some() {
                return Err(Violation::InvalidMetadata {
                    fact: "duplicate Socket-Type",
                });
            }
            metadata.properties.push((name, body.slice_ref(value)));
        }
        Ok(metadata)
    }

    /// The announced type; `None` when the peer said nothing.
    ///
    /// # Errors
    ///
    /// [`Violation::InvalidMetadata`] for a type that is unknown.
    pub fn socket_type(&self) -> Result<Option<SocketType>, Violation> {
        match self.get(SOCKET_TYPE) {
            None => Ok(None),
            Some(name) => SocketType::parse(name)
                .map(Some)
                .ok_or(Violation::InvalidMetadata {
                    fact: "unknown Socket-Type",
                }),
        }
    }
}

/// Name of the property that every peer sends.
pub const SOCKET_TYPE: &str = "Socket-Type";
/// Name of the property with the routing id.
pub const IDENTITY: &str = "Identity";

fn property<'a>(reader: &mut Reader<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let name = reader.short_string()?;
    let length = u32::from_be_bytes(reader.array::<4>()?);
    if length > 0x7FFF_FFFF {
        return None;
    }
    Some((name, reader.take(usize::try_from(length).ok()?)?))
}

fn is_name(name: &[u8]) -> bool {
    !name.is_empty()
        && name.len() <= 255
        && name
            .iter()
            .all(|octet| octet.is_ascii_alphanumeric() || b"-_.+".contains(octet))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(body: &[u8]) -> Result<Metadata, Violation> {
        Metadata::decode(&Bytes::copy_from_slice(body), &Violation::MalformedReady)
    }

    #[test]
    fn zmq_2_4_golden_list_and_every_prefix() {
        let wire = b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\0";
        let metadata = decode(wire).unwrap();
        assert_eq!(metadata.socket_type(), Ok(Some(SocketType::Dealer)));
        assert_eq!(
            metadata.get("IDENTITY"),
            Some(&Bytes::new()),
            "names are case-insensitive"
        );
        let mut again = BytesMut::new();
        metadata.encode(&mut again);
        assert_eq!(&again[..], wire);
        for length in 0..wire.len() {
            let whole = [0, 22].contains(&length);
            assert_eq!(decode(&wire[..length]).is_ok(), whole, "prefix {length}");
        }
    }

    #[test]
    fn zmq_15_ready_that_does_not_parse() {
        assert_eq!(
            decode(b"\0\0\0\0\0"),
            Err(Violation::MalformedReady),
            "name length 0"
        );
        assert_eq!(
            decode(b"\x01a\0\0\0\x05ab"),
            Err(Violation::MalformedReady),
            "truncated value"
        );
        assert_eq!(
            decode(b"\x01a\0\0\0\x01b!"),
            Err(Violation::MalformedReady),
            "trailing"
        );
        assert_eq!(
            decode(b"\x01a\xff\xff\xff\xff"),
            Err(Violation::MalformedReady)
        );
        assert_eq!(
            decode(b"\x01 \0\0\0\0"),
            Err(Violation::MalformedReady),
            "charset"
        );
    }

    #[test]
    fn zmq_15_ready_with_too_much() {
        let one = b"\x01a\0\0\0\0";
        assert!(decode(&one.repeat(64)).is_ok());
        assert!(matches!(
            decode(&one.repeat(65)),
            Err(Violation::InvalidMetadata { .. })
        ));
        let mut long = b"\x01a\0\x01\0\0".to_vec();
        long.resize(6 + (1 << 16), 0);
        assert!(matches!(
            decode(&long),
            Err(Violation::InvalidMetadata { .. })
        ));
    }

    #[test]
    fn zmq_15_socket_type_unknown_or_twice() {
        let one = b"\x0bsocket-TYPE\0\0\0\x03SUB";
        assert!(decode(one).is_ok());
        assert!(matches!(
            decode(&one.repeat(2)),
            Err(Violation::InvalidMetadata { .. })
        ));
        let unknown = decode(b"\x0bSocket-Type\0\0\0\x03BUS").unwrap();
        assert!(unknown.socket_type().is_err());
        assert_eq!(decode(b"").unwrap().socket_type(), Ok(None));
    }

    proptest! {
        #[test]
        fn any_octets_are_judged_and_what_decodes_encodes_the_same(
            octets in proptest::collection::vec(any::<u8>(), 0..120)
        ) {
            if let Ok(metadata) = decode(&octets) {
                let mut again = BytesMut::new();
                metadata.encode(&mut again);
                prop_assert_eq!(&again[..], &octets[..]);
            }
        }
    }
}
