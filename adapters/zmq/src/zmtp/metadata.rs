//! The properties that a peer announces in READY or INITIATE (37/ZMTP).

use bytes::{BufMut, Bytes, BytesMut};

use super::command::put_name;
use super::reader::Reader;
use super::{SocketType, Violation};

/// Maximum number of properties per peer.
pub const MAX_PROPERTIES: usize = 64;
/// Maximum encoded size of a property list.
pub const MAX_METADATA_BYTES: usize = 64 * 1024;

/// A list of properties with case-insensitive names.
///
/// A peer's properties are not authenticated.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metadata {
    properties: Vec<(String, Bytes)>,
}

impl Metadata {
    /// Creates an empty list.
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
    /// Returns [`Violation::InvalidMetadata`] if the name is not 1 to 255 characters of
    /// `A-Z a-z 0-9 - _ . +`, if the value exceeds 64 KiB, or if the list already has 64
    /// properties.
    pub fn push(&mut self, name: &str, value: Bytes) -> Result<(), Violation> {
        if !is_name(name.as_bytes()) {
            return Err(Violation::InvalidMetadata {
                reason: "invalid property name",
            });
        }
        if value.len() > MAX_METADATA_BYTES || self.properties.len() >= MAX_PROPERTIES {
            return Err(Violation::InvalidMetadata {
                reason: "more than 64 properties, or a value larger than 64 KiB",
            });
        }
        self.properties.push((name.to_owned(), value));
        Ok(())
    }

    /// Returns the first value with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.properties
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }

    /// Returns all properties in order.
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

    /// Decodes a property list that spans all of `body`.
    ///
    /// # Errors
    ///
    /// Returns `malformed` for a syntax error, and [`Violation::InvalidMetadata`] for an exceeded
    /// limit or a duplicate Socket-Type.
    pub fn decode(body: &Bytes, malformed: &Violation) -> Result<Self, Violation> {
        if body.len() > MAX_METADATA_BYTES {
            return Err(Violation::InvalidMetadata {
                reason: "larger than 64 KiB",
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
                    reason: "more than 64 properties",
                });
            }
            let name = String::from_utf8_lossy(name).into_owned();
            if name.eq_ignore_ascii_case(SOCKET_TYPE) && metadata.get(SOCKET_TYPE).is_some() {
                return Err(Violation::InvalidMetadata {
                    reason: "duplicate Socket-Type",
                });
            }
            metadata.properties.push((name, body.slice_ref(value)));
        }
        Ok(metadata)
    }

    /// Returns the announced socket type, if any.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::InvalidMetadata`] if the type is unknown.
    pub fn socket_type(&self) -> Result<Option<SocketType>, Violation> {
        match self.get(SOCKET_TYPE) {
            None => Ok(None),
            Some(name) => SocketType::parse(name)
                .map(Some)
                .ok_or(Violation::InvalidMetadata {
                    reason: "unknown Socket-Type",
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
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.+".contains(byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(body: &[u8]) -> Result<Metadata, Violation> {
        Metadata::decode(&Bytes::copy_from_slice(body), &Violation::MalformedReady)
    }

    #[test]
    fn property_list_matches_the_wire_format() {
        let wire = b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\0";
        let metadata = decode(wire).unwrap();
        assert_eq!(metadata.socket_type(), Ok(Some(SocketType::Dealer)));
        assert_eq!(
            metadata.get("IDENTITY"),
            Some(&Bytes::new()),
            "names are case-insensitive"
        );
        let mut encoded = BytesMut::new();
        metadata.encode(&mut encoded);
        assert_eq!(&encoded[..], wire);
        for length in 0..wire.len() {
            let is_complete = [0, 22].contains(&length);
            assert_eq!(
                decode(&wire[..length]).is_ok(),
                is_complete,
                "prefix {length}"
            );
        }
    }

    #[test]
    fn malformed_property_list_is_rejected() {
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
    fn oversized_property_list_is_rejected() {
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
    fn unknown_or_duplicate_socket_type_is_rejected() {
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
        fn decoded_metadata_round_trips(
            bytes in proptest::collection::vec(any::<u8>(), 0..120)
        ) {
            if let Ok(metadata) = decode(&bytes) {
                let mut encoded = BytesMut::new();
                metadata.encode(&mut encoded);
                prop_assert_eq!(&encoded[..], &bytes[..]);
            }
        }
    }
}
