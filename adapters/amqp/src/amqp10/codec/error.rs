//! Error conditions of the standard, and what can be wrong with bytes. [AMQP10 2.8.15]

use super::reader::{Fields, Reader};
use super::writer::Writer;

/// Declares the conditions that we send and know.
macro_rules! conditions {
    ($($(#[$doc:meta])* $variant:ident = $text:literal),+ $(,)?) => {
        /// Why something was refused or ended.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Condition { $($(#[$doc])* $variant),+ }

        impl Condition {
            /// Every condition.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The symbol on the wire.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

conditions! {
    /// A fault of ours.
    InternalError = "amqp:internal-error",
    /// No such address.
    NotFound = "amqp:not-found",
    /// The peer may not do that.
    UnauthorizedAccess = "amqp:unauthorized-access",
    /// Bytes that are no AMQP.
    DecodeError = "amqp:decode-error",
    /// A bound is reached.
    ResourceLimitExceeded = "amqp:resource-limit-exceeded",
    /// The peer did what was not allowed here.
    NotAllowed = "amqp:not-allowed",
    /// A field with an impossible value.
    InvalidField = "amqp:invalid-field",
    /// Something that this version does not have.
    NotImplemented = "amqp:not-implemented",
    /// Somebody else has it.
    ResourceLocked = "amqp:resource-locked",
    /// What the peer relies on does not hold.
    PreconditionFailed = "amqp:precondition-failed",
    /// It was there and is gone.
    ResourceDeleted = "amqp:resource-deleted",
    /// Not now.
    IllegalState = "amqp:illegal-state",
    /// A frame has no room for what must be in it.
    FrameSizeTooSmall = "amqp:frame-size-too-small",
    /// An operator, or our end.
    ConnectionForced = "amqp:connection:forced",
    /// A frame that is none.
    FramingError = "amqp:connection:framing-error",
    /// More transfers than the session window allows.
    WindowViolation = "amqp:session:window-violation",
    /// The peer uses a link that is gone.
    ErrantLink = "amqp:session:errant-link",
    /// An attach on a handle that is attached.
    HandleInUse = "amqp:session:handle-in-use",
    /// A frame for a handle that is not attached.
    UnattachedHandle = "amqp:session:unattached-handle",
    /// An operator, or a rule about idle links.
    DetachForced = "amqp:link:detach-forced",
    /// A transfer without credit.
    TransferLimitExceeded = "amqp:link:transfer-limit-exceeded",
    /// A message over the link's bound.
    MessageSizeExceeded = "amqp:link:message-size-exceeded",
    /// Another attach took the link over.
    Stolen = "amqp:link:stolen",
}

/// Why bytes are not what they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// They end too early.
    #[error("unexpected end of data while reading {what}")]
    Short {
        /// What was read.
        what: &'static str,
    },
    /// A type that does not fit here.
    #[error("unexpected constructor {got:#04x}, expected {wanted}")]
    Constructor {
        /// The format code.
        got: u8,
        /// What should be there.
        wanted: &'static str,
    },
    /// A string or symbol that is no text.
    #[error("invalid text encoding in {what}")]
    Text {
        /// Which kind.
        what: &'static str,
    },
    /// Values inside each other beyond the bound.
    #[error("values are nested more than {max} levels deep")]
    TooDeep {
        /// The bound.
        max: usize,
    },
    /// More values than there can be.
    #[error("{got} values cannot fit in {bytes} bytes")]
    Count {
        /// How many it claims.
        got: usize,
        /// The bytes that should hold them.
        bytes: usize,
    },
    /// More than anybody reads beside a body.
    #[error("section of {got} bytes exceeds the limit of {max} bytes")]
    TooLong {
        /// Its size.
        got: usize,
        /// The bound.
        max: usize,
    },
    /// More sections than a body can have here.
    #[error("body has {got} sections, the limit is {max}")]
    TooMany {
        /// How many came.
        got: usize,
        /// The bound.
        max: usize,
    },
    /// More entries of lists, maps and arrays than a section may have.
    #[error("section has too many entries")]
    Crowded,
    /// A field that has to be there.
    #[error("required field {name} is missing")]
    Missing {
        /// Its name.
        name: &'static str,
    },
    /// A field with a value that it cannot have.
    #[error("field {name} has an invalid value")]
    Invalid {
        /// Its name.
        name: &'static str,
    },
    /// A described type that does not belong here.
    #[error("unexpected descriptor {code:#x}")]
    Descriptor {
        /// Its number; `u64::MAX` for a name that nobody knows.
        code: u64,
    },
}

/// The `error` type: a condition with a sentence for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorBody {
    /// The symbol; a peer may send one that we do not know.
    pub condition: Box<str>,
    /// For people.
    pub description: Option<Box<str>>,
}

impl ErrorBody {
    /// A condition of ours with its reason.
    #[must_use]
    pub fn new(condition: Condition, description: &str) -> Self {
        Self {
            condition: condition.as_str().into(),
            description: Some(description.into()),
        }
    }

    /// Whether it is this condition.
    #[must_use]
    pub fn is(&self, condition: Condition) -> bool {
        *self.condition == *condition.as_str()
    }

    pub(super) const CODE: u64 = 0x1d;

    /// Reads one, or nothing at all.
    pub(super) fn read(fields: &mut Fields<'_>) -> Result<Option<Self>, DecodeError> {
        fields.described(|code, reader| match code {
            Self::CODE => Self::body(reader),
            code => Err(DecodeError::Descriptor { code }),
        })
    }

    fn body(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            condition: fields.must_symbol("condition")?,
            description: fields.string()?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.symbol(Some(&self.condition));
            list.string(self.description.as_deref());
        });
    }
}
