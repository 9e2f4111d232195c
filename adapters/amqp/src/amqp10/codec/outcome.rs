//! Delivery states and outcomes. [AMQP10 3.4]

use super::decode_error::DecodeError;
use super::error::ErrorBody;
use super::reader::{Fields, Reader};
use super::writer::{FieldList, Writer};

/// The state of a delivery. All variants except `Received` and `Transactional` are terminal
/// outcomes.
#[derive(Debug, Clone, PartialEq)]
pub enum DeliveryState {
    /// The receiver has the message up to this position.
    Received {
        /// The section number.
        section: u32,
        /// The byte offset within the section.
        offset: u64,
    },
    /// The message was processed successfully.
    Accepted,
    /// The message is invalid and cannot be processed.
    Rejected(Option<ErrorBody>),
    /// The message was not processed, and is available for redelivery.
    Released,
    /// Like `Released`, but the message is modified.
    Modified {
        /// Whether the attempt counts as a failed delivery.
        delivery_failed: bool,
        /// Whether the message must not be redelivered on this link.
        undeliverable_here: bool,
    },
    /// A transactional state, which is not supported.
    Transactional,
}

impl DeliveryState {
    /// The symbolic descriptors of the outcomes.
    pub const OUTCOMES: [&str; 4] = [
        "amqp:accepted:list",
        "amqp:rejected:list",
        "amqp:released:list",
        "amqp:modified:list",
    ];

    pub(super) fn read(fields: &mut Fields<'_>) -> Result<Option<Self>, DecodeError> {
        fields.described(Self::read_fields)
    }

    fn read_fields(code: u64, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(match code {
            0x23 => Self::Received {
                section: fields.required_number("section-number")?,
                offset: fields.required_number("section-offset")?,
            },
            0x24 => Self::Accepted,
            0x25 => Self::Rejected(ErrorBody::read(&mut fields)?),
            0x26 => Self::Released,
            0x27 => Self::Modified {
                delivery_failed: fields.boolean()?,
                undeliverable_here: fields.boolean()?,
            },
            0x33 | 0x34 => Self::Transactional,
            code => return Err(DecodeError::Descriptor { code }),
        })
    }

    pub(super) fn write(&self, list: &mut FieldList) {
        list.field(Some(self), |writer: &mut Writer<'_>, state| match state {
            Self::Received { section, offset } => writer.described(0x23, |list| {
                list.uint(Some(*section));
                list.ulong(Some(*offset));
            }),
            Self::Accepted => writer.described(0x24, |_| {}),
            Self::Rejected(error) => writer.described(0x25, |list| {
                list.field(error.as_ref(), |writer, error| error.write(writer));
            }),
            Self::Released => writer.described(0x26, |_| {}),
            Self::Modified {
                delivery_failed,
                undeliverable_here,
            } => writer.described(0x27, |list| {
                list.flag(*delivery_failed);
                list.flag(*undeliverable_here);
            }),
            Self::Transactional => writer.described(0x34, |_| {}),
        });
    }
}
