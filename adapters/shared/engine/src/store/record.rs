//! The encoding of stored values: a version byte, the value in CBOR, and a CRC32C over the key, the
//! version and the value.
//!
//! ```text
//! +---------+------------------+-----------------+
//! | version | CBOR of the value| CRC32C, 4 bytes |
//! +---------+------------------+-----------------+
//! ```
//!
//! The checksum includes the key, so a value that corruption moved to another key is detected.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::StoreError;

const CRC_BYTES: usize = 4;

/// Encodes a value that will be stored at `key`.
///
/// # Panics
/// Panics if the value's `Serialize` implementation fails. Derived implementations do not.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(key: &[u8], version: u8, value: &T) -> Bytes {
    let mut record = vec![version];
    ciborium::into_writer(value, &mut record).expect("a derived value is written into memory");
    seal(key, record)
}

/// Appends the checksum to a version byte and a value in any encoding.
#[must_use]
pub fn seal(key: &[u8], mut record: Vec<u8>) -> Bytes {
    let sum = checksum(key, &record);
    record.extend_from_slice(&sum.to_be_bytes());
    record.into()
}

/// Verifies the record of `key`, and returns its version and its encoded value.
///
/// # Errors
/// Returns [`StoreError::Corrupt`] if the checksum does not match.
pub fn check<'a>(key: &[u8], record: &'a [u8]) -> Result<(u8, &'a [u8]), StoreError> {
    let corrupt = || StoreError::Corrupt {
        key: Bytes::copy_from_slice(key),
    };
    let body = record.len().checked_sub(CRC_BYTES).ok_or_else(corrupt)?;
    let (body, sum) = record.split_at(body);
    if checksum(key, body).to_be_bytes() != sum {
        return Err(corrupt());
    }
    let (version, value) = body.split_first().ok_or_else(corrupt)?;
    Ok((*version, value))
}

/// Decodes the record of `key`, which has this `version` or an earlier one. So `T` must also
/// accept what earlier releases wrote, for example through `#[serde(default)]` on a new field.
///
/// # Errors
/// Returns [`StoreError::Corrupt`] if the record is damaged, and [`StoreError::Undecodable`] if it
/// has a later version or is no `T`.
pub fn decode<T: DeserializeOwned>(
    key: &[u8],
    version: u8,
    record: &[u8],
) -> Result<T, StoreError> {
    let (got, value) = check(key, record)?;
    let undecodable = || StoreError::Undecodable {
        key: Bytes::copy_from_slice(key),
    };
    if got > version {
        return Err(undecodable());
    }
    ciborium::from_reader(value).map_err(|_| undecodable())
}

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), body)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The standard check value of CRC32C over "123456789" is e3069283.
    #[test]
    fn a_record_is_version_cbor_checksum() {
        assert_eq!(crc32c::crc32c(b"123456789"), 0xe306_9283);
        let record = encode(b"k", 1, &(7u8, "a"));
        // An array of two items: 7 and a one-byte text.
        assert_eq!(&record[..5], [0x01, 0x82, 0x07, 0x61, b'a']);
        let sum = crc32c::crc32c(b"k\x01\x82\x07\x61a").to_be_bytes();
        assert_eq!(record[5..], sum);
        assert_eq!(
            decode::<(u8, String)>(b"k", 1, &record).unwrap(),
            (7, "a".to_owned())
        );
    }

    #[test]
    fn wrong_key_is_damage_and_a_later_version_or_other_type_is_not() {
        let record = encode(b"k", 1, &7u8);
        assert!(matches!(
            decode::<u8>(b"l", 1, &record),
            Err(StoreError::Corrupt { .. })
        ));
        assert_eq!(decode::<u8>(b"k", 2, &record).unwrap(), 7);
        assert!(matches!(
            decode::<u8>(b"k", 1, &encode(b"k", 2, &7u8)),
            Err(StoreError::Undecodable { .. })
        ));
        assert!(matches!(
            decode::<String>(b"k", 1, &record),
            Err(StoreError::Undecodable { .. })
        ));
    }

    proptest! {
        #[test]
        fn bit_flips_and_truncation_are_detected(
            value in prop::collection::vec(any::<u8>(), 0..64),
            bit in any::<prop::sample::Index>(),
            cut in any::<prop::sample::Index>(),
        ) {
            let record = encode(b"key", 1, &value);
            let mut flipped = record.to_vec();
            let bit = bit.index(flipped.len() * 8);
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(check(b"key", &flipped).is_err());
            prop_assert!(check(b"key", &record[..cut.index(record.len())]).is_err());
            prop_assert_eq!(decode::<Vec<u8>>(b"key", 1, &record).unwrap(), value);
        }
    }
}
