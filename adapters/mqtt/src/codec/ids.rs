//! Packet, subscription and client identifiers, and credentials. Names sent by a client are
//! untrusted.

use std::fmt;
use std::num::{NonZeroU16, NonZeroU32};

use bytes::Bytes;

use super::{MAX_VARINT, TextError, Utf8Bytes};

/// Packet Identifier: never zero. [MQTT5 2.2.1]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PacketId(NonZeroU16);

impl PacketId {
    /// Returns `None` for zero, which is not a valid identifier.
    #[must_use]
    pub const fn new(value: u16) -> Option<Self> {
        match NonZeroU16::new(value) {
            Some(value) => Some(Self(value)),
            None => None,
        }
    }

    /// Returns the numeric value.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0.get()
    }
}

impl fmt::Display for PacketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Subscription Identifier: 1 to 268 435 455. [MQTT5 3.8.2.1.2]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(NonZeroU32);

impl SubscriptionId {
    /// Returns `None` for zero and for values above 28 bits.
    #[must_use]
    pub const fn new(value: u32) -> Option<Self> {
        if value > MAX_VARINT {
            return None;
        }
        match NonZeroU32::new(value) {
            Some(value) => Some(Self(value)),
            None => None,
        }
    }

    /// Returns the numeric value.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0.get()
    }
}

macro_rules! untrusted_string {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(Utf8Bytes);

        impl $name {
            /// Validates and copies a locally generated or configured value.
            ///
            /// # Errors
            ///
            /// Returns [`TextError`] if `text` is not a valid MQTT string.
            pub fn parse(text: &str) -> Result<Self, TextError> {
                Utf8Bytes::parse(text).map(Self)
            }

            pub(super) const fn from_wire(text: Utf8Bytes) -> Self {
                Self(text)
            }

            /// Returns the value as a string.
            #[must_use]
            pub fn as_str(&self) -> &str {
                self.0.as_str()
            }

            /// Returns the value as bytes, without revalidating it.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8] {
                self.0.as_bytes()
            }

            /// Returns whether the value is empty.
            #[must_use]
            pub fn is_empty(&self) -> bool {
                self.0.is_empty()
            }

            /// Returns a copy that does not keep the read buffer alive.
            #[must_use]
            pub fn detached(&self) -> Self {
                Self(self.0.detached())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "claimed:{:?}", self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "(claimed:{:?})"), self.as_str())
            }
        }
    };
}

untrusted_string! {
    /// A Client Identifier. It selects a session and does not authenticate the client.
    /// [MQTT5 3.1.3.1]
    ///
    /// ```
    /// let id = weida_mqtt::codec::ClientId::parse("sensor-7")?;
    /// assert_eq!(id.to_string(), "claimed:\"sensor-7\"");
    /// # Ok::<(), weida_mqtt::codec::TextError>(())
    /// ```
    ClientId
}

untrusted_string! {
    /// The unverified User Name of a CONNECT. [MQTT5 3.1.3.5]
    UserName
}

/// The Password of a CONNECT. `Debug` does not print it. [MQTT5 3.1.3.6]
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Password(Bytes);

impl Password {
    /// Wraps a password.
    #[must_use]
    pub const fn new(secret: Bytes) -> Self {
        Self(secret)
    }

    /// Returns the secret bytes.
    #[must_use]
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}
