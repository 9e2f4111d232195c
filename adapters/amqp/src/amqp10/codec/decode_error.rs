//! The error for bytes that are not valid AMQP 1.0.

/// An error in the encoding of a performative or a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The data is truncated.
    #[error("unexpected end of data while reading {item}")]
    Truncated {
        /// The item that was being read.
        item: &'static str,
    },
    /// A value has an unexpected type.
    #[error("unexpected constructor {got:#04x}, expected {expected}")]
    Constructor {
        /// The format code.
        got: u8,
        /// The expected type.
        expected: &'static str,
    },
    /// A string or symbol is not valid text.
    #[error("invalid text encoding in {item}")]
    Text {
        /// The type of the value.
        item: &'static str,
    },
    /// Values are nested too deeply.
    #[error("values are nested more than {max} levels deep")]
    TooDeep {
        /// The maximum depth.
        max: usize,
    },
    /// A compound value declares more elements than its bytes can hold.
    #[error("{got} values cannot fit in {bytes} bytes")]
    Count {
        /// The declared element count.
        got: usize,
        /// The size of the value in bytes.
        bytes: usize,
    },
    /// A section other than the body is too large.
    #[error("section of {got} bytes exceeds the limit of {max} bytes")]
    SectionTooLarge {
        /// The size of the section in bytes.
        got: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The body has too many sections.
    #[error("body has {got} sections, the limit is {max}")]
    TooManySections {
        /// The number of sections.
        got: usize,
        /// The limit.
        max: usize,
    },
    /// The lists, maps and arrays of a section have too many entries in total.
    #[error("section has too many entries")]
    TooManyEntries,
    /// A mandatory field is absent.
    #[error("required field {name} is missing")]
    Missing {
        /// The name of the field.
        name: &'static str,
    },
    /// A field has an invalid value.
    #[error("field {name} has an invalid value")]
    Invalid {
        /// The name of the field.
        name: &'static str,
    },
    /// A described type is not valid in this position.
    #[error("unexpected descriptor {code:#x}")]
    Descriptor {
        /// The descriptor code, or `u64::MAX` for an unknown symbolic descriptor.
        code: u64,
    },
}
