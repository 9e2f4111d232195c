//! The 64-byte greeting that opens a connection (37/ZMTP).
//!
//! ```text
//! FF 00*8 7F | major minor | mechanism 20 | as-server | filler 31
//!  0       9 |    10    11 |        12-31 |        32 |     33-63
//! ```

use std::fmt;

use super::Violation;

/// Size of a greeting.
pub const GREETING_BYTES: usize = 64;

/// The mechanism field of a greeting: 20 bytes, padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct MechanismName([u8; 20]);

impl MechanismName {
    /// No security.
    pub const NULL: Self = Self::padded(b"NULL");
    /// User and password.
    pub const PLAIN: Self = Self::padded(b"PLAIN");
    /// CurveZMQ encryption and authentication.
    pub const CURVE: Self = Self::padded(b"CURVE");

    #[expect(
        clippy::indexing_slicing,
        clippy::arithmetic_side_effects,
        reason = "constants only"
    )]
    const fn padded(name: &[u8]) -> Self {
        let mut bytes = [0; 20];
        let mut index = 0;
        while index < name.len() {
            bytes[index] = name[index];
            index += 1;
        }
        Self(bytes)
    }

    /// Returns the padded name.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 20] {
        &self.0
    }
}

impl fmt::Debug for MechanismName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.0.split(|byte| *byte == 0).next().unwrap_or_default();
        f.write_str(&super::error::escape(name))
    }
}

/// A ZMTP greeting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting {
    /// Major version, at least 3.
    pub major: u8,
    /// Minor version.
    pub minor: u8,
    /// Security mechanism.
    pub mechanism: MechanismName,
    /// Whether the sender is the security server. libzmq always sends `false`.
    pub as_server: bool,
}

impl Greeting {
    /// Creates the ZMTP 3.1 greeting that this implementation sends.
    #[must_use]
    pub const fn new(mechanism: MechanismName, as_server: bool) -> Self {
        Self {
            major: 3,
            minor: 1,
            mechanism,
            as_server,
        }
    }

    /// Returns whether the sender uses ZMTP 3.1 or later, and so accepts commands after the
    /// handshake.
    #[must_use]
    pub const fn is_zmtp_3_1(&self) -> bool {
        self.major > 3 || self.minor > 0
    }

    /// Encodes the greeting.
    #[must_use]
    pub fn encode(&self) -> [u8; GREETING_BYTES] {
        let mut bytes = [0; GREETING_BYTES];
        let head = [0xFF, 0, 0, 0, 0, 0, 0, 0, 0, 0x7F, self.major, self.minor];
        let fields = head
            .into_iter()
            .chain(self.mechanism.0)
            .chain([u8::from(self.as_server)]);
        for (byte, value) in bytes.iter_mut().zip(fields) {
            *byte = value;
        }
        bytes
    }

    /// Decodes a greeting, or returns `None` if more bytes are needed. An invalid byte is reported
    /// as soon as it arrives.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::NotZmtp`] or [`Violation::OldVersion`].
    pub fn decode(input: &[u8]) -> Result<Option<Self>, Violation> {
        if input.first().is_some_and(|byte| *byte != 0xFF) {
            return Err(Violation::NotZmtp);
        }
        if input.get(9).is_some_and(|byte| *byte != 0x7F) {
            return Err(Violation::NotZmtp);
        }
        if let Some(&major) = input.get(10)
            && major < 3
        {
            return Err(Violation::OldVersion { major });
        }
        let Some(&[_, _, _, _, _, _, _, _, _, _, major, minor, ref rest @ ..]) =
            input.first_chunk::<GREETING_BYTES>()
        else {
            return Ok(None);
        };
        let Some((mechanism, [as_server, ..])) = rest.split_first_chunk::<20>() else {
            return Ok(None);
        };
        Ok(Some(Self {
            major,
            minor,
            mechanism: MechanismName(*mechanism),
            as_server: *as_server & 1 == 1,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Captured from a libzmq 4.3.5 SUB socket. Its padding byte 8 is not zero and must be ignored.
    const LIBZMQ_GREETING: &str = "ff00000000000000017f03014e554c4c00000000000000000000000000000000\
                          0000000000000000000000000000000000000000000000000000000000000000";

    fn hex(text: &str) -> Vec<u8> {
        let text: String = text.split_whitespace().collect();
        (0..text.len())
            .step_by(2)
            .map(|index| u8::from_str_radix(&text[index..index + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn decodes_a_libzmq_greeting_incrementally() {
        let bytes = hex(LIBZMQ_GREETING);
        let greeting = Greeting::decode(&bytes).unwrap().unwrap();
        assert_eq!(greeting, Greeting::new(MechanismName::NULL, false));
        for length in 0..GREETING_BYTES {
            assert_eq!(Greeting::decode(&bytes[..length]), Ok(None), "{length}");
        }
    }

    #[test]
    fn greeting_matches_the_wire_format() {
        let mut expected = vec![0xFF, 0, 0, 0, 0, 0, 0, 0, 0, 0x7F, 3, 1];
        expected.extend(b"CURVE");
        expected.resize(32, 0);
        expected.push(1);
        expected.resize(64, 0);
        assert_eq!(
            Greeting::new(MechanismName::CURVE, true).encode().to_vec(),
            expected
        );
    }

    #[test]
    fn invalid_first_byte_is_rejected_immediately() {
        assert_eq!(Greeting::decode(b"G"), Err(Violation::NotZmtp));
        assert_eq!(Greeting::decode(&[0x16, 3, 1]), Err(Violation::NotZmtp));
        assert_eq!(Greeting::decode(&[0x01, 0]), Err(Violation::NotZmtp));
    }

    #[test]
    fn invalid_signature_end_is_rejected() {
        let mut bytes = hex(LIBZMQ_GREETING);
        bytes[9] = 0x7D;
        assert_eq!(Greeting::decode(&bytes[..10]), Err(Violation::NotZmtp));
    }

    #[test]
    fn older_versions_are_rejected_and_newer_ones_accepted() {
        let mut bytes = hex(LIBZMQ_GREETING);
        for major in 0..3 {
            bytes[10] = major;
            assert_eq!(
                Greeting::decode(&bytes[..11]),
                Err(Violation::OldVersion { major })
            );
        }
        bytes[10] = 4;
        bytes[11] = 0;
        assert!(Greeting::decode(&bytes).unwrap().unwrap().is_zmtp_3_1());
        bytes[10] = 3;
        assert!(!Greeting::decode(&bytes).unwrap().unwrap().is_zmtp_3_1());
    }

    #[test]
    fn padding_and_filler_are_ignored() {
        let mut bytes = hex(LIBZMQ_GREETING);
        bytes[1..9].fill(0xAA);
        bytes[33..].fill(0x55);
        assert!(Greeting::decode(&bytes).unwrap().is_some());
    }

    #[test]
    fn mechanism_name_is_compared_exactly() {
        let mut bytes = hex(LIBZMQ_GREETING);
        bytes[31] = b'x';
        assert_ne!(
            Greeting::decode(&bytes).unwrap().unwrap().mechanism,
            MechanismName::NULL
        );
        bytes[31] = 0;
        bytes[12..16].copy_from_slice(b"null");
        assert_ne!(
            Greeting::decode(&bytes).unwrap().unwrap().mechanism,
            MechanismName::NULL
        );
    }
}
