//! Z85: 4 octets as 5 printable characters. [zmq 3.3]

const ALPHABET: &[u8; 85] =
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";

/// Why a text is not Z85.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Z85Error {
    /// The number of octets is no multiple of 4, or that of characters no multiple of 5.
    #[error("length {length} is not a multiple of {of}")]
    Length {
        /// The length.
        length: usize,
        /// What it must be a multiple of.
        of: usize,
    },
    /// A character outside the alphabet.
    #[error("invalid Z85 character at position {at}")]
    Character {
        /// Index from 0.
        at: usize,
    },
    /// Five characters that stand for more than 32 bits.
    #[error("Z85 group at position {at} exceeds 32 bits")]
    Overflow {
        /// Index of its first character.
        at: usize,
    },
}

/// Writes octets as text.
///
/// # Errors
///
/// [`Z85Error::Length`].
pub fn encode(octets: &[u8]) -> Result<String, Z85Error> {
    let (groups, []) = octets.as_chunks::<4>() else {
        return Err(Z85Error::Length {
            length: octets.len(),
            of: 4,
        });
    };
    let mut text = String::with_capacity(groups.len() * 5);
    for group in groups {
        let value = u32::from_be_bytes(*group);
        for power in [85u32.pow(4), 85u32.pow(3), 85u32.pow(2), 85, 1] {
            let digit = value / power % 85;
            text.push(char::from(ALPHABET[digit as usize]));
        }
    }
    Ok(text)
}

/// Reads text into octets.
///
/// # Errors
///
/// All of [`Z85Error`].
pub fn decode(text: &str) -> Result<Vec<u8>, Z85Error> {
    let (groups, []) = text.as_bytes().as_chunks::<5>() else {
        return Err(Z85Error::Length {
            length: text.len(),
            of: 5,
        });
    };
    let mut octets = Vec::with_capacity(groups.len() * 4);
    for (index, group) in groups.iter().enumerate() {
        let mut value: u32 = 0;
        for (offset, character) in group.iter().enumerate() {
            let at = index * 5 + offset;
            let digit = ALPHABET
                .iter()
                .position(|known| known == character)
                .and_then(|digit| u32::try_from(digit).ok())
                .ok_or(Z85Error::Character { at })?;
            value = value
                .checked_mul(85)
                .and_then(|value| value.checked_add(digit))
                .ok_or(Z85Error::Overflow { at: index * 5 })?;
        }
        octets.extend(value.to_be_bytes());
    }
    Ok(octets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zmq_3_3_the_vector_of_the_standard() {
        let octets = [0x86, 0x4F, 0xD2, 0x6F, 0xB5, 0x59, 0xF7, 0x5B];
        assert_eq!(encode(&octets).unwrap(), "HelloWorld");
        assert_eq!(decode("HelloWorld").unwrap(), octets);
    }

    #[test]
    fn zmq_3_3_what_is_no_z85() {
        assert_eq!(encode(b"abc"), Err(Z85Error::Length { length: 3, of: 4 }));
        assert_eq!(decode("abcd"), Err(Z85Error::Length { length: 4, of: 5 }));
        assert_eq!(decode("ab cd"), Err(Z85Error::Character { at: 2 }));
        assert_eq!(decode("#####"), Err(Z85Error::Overflow { at: 0 }));
        assert_eq!(decode(""), Ok(Vec::new()));
    }

    proptest::proptest! {
        /// Any text is read or refused, and what is read is written the same way.
        #[test]
        fn zmq_20_base85_and_back(octets in proptest::collection::vec(0u8..=255, 0..12), text in ".{0,12}") {
            if octets.len() % 4 == 0 {
                let written = encode(&octets).unwrap();
                proptest::prop_assert_eq!(decode(&written).unwrap(), octets);
            } else {
                proptest::prop_assert!(encode(&octets).is_err());
            }
            if let Ok(read) = decode(&text) {
                proptest::prop_assert_eq!(encode(&read).unwrap(), text);
            }
        }
    }
}
