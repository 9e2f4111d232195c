//! Subjects and queue group names.
//!
//! They are non-empty and contain no space or control character, so an untrusted name cannot end a
//! control line and inject another operation.

use std::fmt;
use std::sync::Arc;

use super::error::NameError;
use super::limits::MAX_NAME_BYTES;

/// Checks that `text` is safe as an argument of a control line.
fn check(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > MAX_NAME_BYTES {
        return Err(NameError::TooLong {
            got_bytes: text.len(),
            max_bytes: MAX_NAME_BYTES,
        });
    }
    match text.bytes().find(|byte| *byte <= b' ' || *byte == 0x7f) {
        Some(byte) => Err(NameError::Byte { byte }),
        None => Ok(()),
    }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates a name.
            ///
            /// # Errors
            ///
            /// Fails if `text` is empty or too long, or contains a space or control character.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                check(text)?;
                Ok(Self(text.into()))
            }

            /// Returns the text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:?})"), &*self.0)
            }
        }
    };
}

name_type! {
    /// A subject or subject filter: tokens separated by dots.
    ///
    /// Use [`is_literal`](super::is_literal) and [`is_filter`](super::is_filter) to check whether
    /// it can be published or subscribed to. Servers also forward subjects that are neither.
    ///
    /// ```
    /// use weida_nats::codec::Subject;
    ///
    /// assert_eq!(Subject::parse("plant.7.temp")?.as_str(), "plant.7.temp");
    /// assert!(Subject::parse("a\r\nPUB b 0").is_err());
    /// # Ok::<(), weida_nats::codec::NameError>(())
    /// ```
    Subject
}

name_type! {
    /// The name of a queue group, whose subscriptions share their messages.
    QueueGroup
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_reject_spaces_and_control_characters() {
        for byte in (0..=b' ').chain([0x7f]) {
            let text = format!("a{}b", char::from(byte));
            assert_eq!(Subject::parse(&text), Err(NameError::Byte { byte }));
        }
        assert_eq!(Subject::parse(""), Err(NameError::Empty));
        assert!(Subject::parse(&"x".repeat(MAX_NAME_BYTES)).is_ok());
        assert!(matches!(
            Subject::parse(&"x".repeat(MAX_NAME_BYTES + 1)),
            Err(NameError::TooLong { .. })
        ));
        assert!(Subject::parse("\u{e4}.\u{1f4a1}.%20").is_ok());
    }
}
