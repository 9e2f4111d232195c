//! The standard error conditions, and decode errors. [AMQP10 2.8.15]

use super::decode_error::DecodeError;
use super::reader::Fields;
use super::writer::Writer;

/// Defines [`Condition`] and its symbols.
macro_rules! conditions {
    ($($(#[$doc:meta])* $variant:ident = $text:literal),+ $(,)?) => {
        /// A standard error condition.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Condition { $($(#[$doc])* $variant),+ }

        impl Condition {
            /// All conditions.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the condition's symbol.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

conditions! {
    /// An internal error occurred.
    InternalError = "amqp:internal-error",
    /// The address does not exist.
    NotFound = "amqp:not-found",
    /// The peer is not authorized.
    UnauthorizedAccess = "amqp:unauthorized-access",
    /// The data could not be decoded.
    DecodeError = "amqp:decode-error",
    /// A resource limit was exceeded.
    ResourceLimitExceeded = "amqp:resource-limit-exceeded",
    /// The peer used a frame in a way that the specification does not allow.
    NotAllowed = "amqp:not-allowed",
    /// A field has an invalid value.
    InvalidField = "amqp:invalid-field",
    /// The feature is not implemented.
    NotImplemented = "amqp:not-implemented",
    /// Another client is using the resource.
    ResourceLocked = "amqp:resource-locked",
    /// A precondition of the request failed.
    PreconditionFailed = "amqp:precondition-failed",
    /// The resource was deleted.
    ResourceDeleted = "amqp:resource-deleted",
    /// The frame is not permitted in the current state.
    IllegalState = "amqp:illegal-state",
    /// An operator or a shutdown closed the connection.
    ConnectionForced = "amqp:connection:forced",
    /// A frame header is invalid.
    FramingError = "amqp:connection:framing-error",
    /// More transfers than the session window allows.
    WindowViolation = "amqp:session:window-violation",
    /// An attach on a handle that is attached.
    HandleInUse = "amqp:session:handle-in-use",
    /// A frame for a handle that is not attached.
    UnattachedHandle = "amqp:session:unattached-handle",
    /// An operator or the idle timeout detached the link.
    DetachForced = "amqp:link:detach-forced",
    /// A transfer without credit.
    TransferLimitExceeded = "amqp:link:transfer-limit-exceeded",
    /// A message exceeds the link's `max-message-size`.
    MessageSizeExceeded = "amqp:link:message-size-exceeded",
    /// Another attach took the link over.
    Stolen = "amqp:link:stolen",
}

/// The `error` type: a condition and a human-readable description. [AMQP10 2.8.14]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorBody {
    /// The condition symbol. Peers may send non-standard ones.
    pub condition: Box<str>,
    /// A human-readable description.
    pub description: Option<Box<str>>,
}

impl std::fmt::Display for ErrorBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.condition)?;
        let description = self.description.as_ref();
        description.map_or(Ok(()), |text| write!(f, ": {text}"))
    }
}

impl ErrorBody {
    /// Creates an error with a standard condition.
    #[must_use]
    pub fn new(condition: Condition, description: &str) -> Self {
        Self {
            condition: condition.as_str().into(),
            description: Some(description.into()),
        }
    }

    /// Returns whether the error has this condition.
    #[must_use]
    pub fn is(&self, condition: Condition) -> bool {
        *self.condition == *condition.as_str()
    }

    pub(super) const CODE: u64 = 0x1d;

    /// Reads an optional `error` field.
    pub(super) fn read(fields: &mut Fields<'_>) -> Result<Option<Self>, DecodeError> {
        fields.composite(Self::CODE, |mut fields| {
            Ok(Self {
                condition: fields.required_symbol("condition")?,
                description: fields.string()?,
            })
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.symbol(Some(&self.condition));
            list.string(self.description.as_deref());
        });
    }
}
