//! Words of a control line. A space, a control character or nothing at all cannot be one, so no name that a stranger chose
//! can end a line and begin another operation.

use std::fmt;
use std::sync::Arc;

use super::error::BadWord;
use super::limits::MAX_WORD_BYTES;

/// Checks what every word obeys.
fn check(text: &str) -> Result<(), BadWord> {
    if text.is_empty() {
        return Err(BadWord::Empty);
    }
    if text.len() > MAX_WORD_BYTES {
        return Err(BadWord::TooLong {
            got_bytes: text.len(),
            max_bytes: MAX_WORD_BYTES,
        });
    }
    match text.bytes().find(|byte| *byte <= b' ' || *byte == 0x7f) {
        Some(byte) => Err(BadWord::Byte { byte }),
        None => Ok(()),
    }
}

macro_rules! word {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Takes text that can stand in a control line.
            ///
            /// # Errors
            ///
            /// [`BadWord`] for any other.
            pub fn parse(text: &str) -> Result<Self, BadWord> {
                check(text)?;
                Ok(Self(text.into()))
            }

            /// The text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = BadWord;

            fn from_str(text: &str) -> Result<Self, BadWord> {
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

word! {
    /// Where a message goes, or what a subscription reads: tokens with dots between them.
    ///
    /// Whether it may be published to or subscribed is asked with [`is_literal`](super::is_literal) and
    /// [`is_filter`](super::is_filter): servers hand on subjects that are neither.
    ///
    /// ```
    /// use weida_nats::codec::Subject;
    ///
    /// assert_eq!(Subject::parse("plant.7.temp")?.as_str(), "plant.7.temp");
    /// assert!(Subject::parse("a\r\nPUB b 0").is_err());
    /// # Ok::<(), weida_nats::codec::BadWord>(())
    /// ```
    Subject
}

word! {
    /// Subscriptions of one group share their messages.
    QueueGroup
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [nats 3] [nats 14]: whatever ends a word or a line is no part of one.
    #[test]
    fn nats_3_a_word_holds_nothing_that_ends_it() {
        for byte in (0..=b' ').chain([0x7f]) {
            let text = format!("a{}b", char::from(byte));
            assert_eq!(Subject::parse(&text), Err(BadWord::Byte { byte }));
        }
        assert_eq!(Subject::parse(""), Err(BadWord::Empty));
        assert!(Subject::parse(&"x".repeat(MAX_WORD_BYTES)).is_ok());
        assert!(matches!(
            Subject::parse(&"x".repeat(MAX_WORD_BYTES + 1)),
            Err(BadWord::TooLong { .. })
        ));
        assert!(Subject::parse("\u{e4}.\u{1f4a1}.%20").is_ok());
    }
}
