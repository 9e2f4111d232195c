//! `transfer` and `disposition`. [AMQP10 2.7.5] [AMQP10 2.7.6]

use bytes::Bytes;

use super::decode_error::DecodeError;
use super::link::Role;
use super::outcome::DeliveryState;
use super::reader::Reader;
use super::writer::Writer;

/// The `transfer` performative. A message, or a part of one, follows it in the frame.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Transfer {
    /// The link's handle.
    pub handle: u32,
    /// The delivery's ID within the session. Only the first frame of a delivery must have it.
    pub delivery_id: Option<u32>,
    /// The delivery's tag on the link, at most 32 bytes. Only the first frame of a delivery must
    /// have it.
    pub delivery_tag: Option<Bytes>,
    /// The message format. It is 0 for standard AMQP messages.
    pub message_format: Option<u32>,
    /// Whether the sender has settled the delivery, and so expects no outcome.
    pub settled: Option<bool>,
    /// Whether the delivery continues in another frame.
    pub more: bool,
    /// Whether the delivery is resumed from an earlier attachment of the link.
    pub resume: bool,
    /// Whether the sender aborts the delivery.
    pub aborted: bool,
}

impl Transfer {
    pub(super) const CODE: u64 = 0x14;
    /// The maximum size of a delivery tag.
    pub const MAX_TAG_BYTES: usize = 32;

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        let handle = fields.required_number("handle")?;
        let delivery_id = fields.number("delivery-id")?;
        let delivery_tag = fields.binary()?;
        let message_format = fields.number("message-format")?;
        let settled = match fields.value()? {
            super::value::Value::Boolean(settled) => Some(settled),
            _ => None,
        };
        let more = fields.boolean()?;
        fields.number::<u8>("rcv-settle-mode")?; // unused: the link's mode applies
        DeliveryState::read(&mut fields)?; // unused: it matters only on resumption
        Ok(Self {
            handle,
            delivery_id,
            delivery_tag,
            message_format,
            settled,
            more,
            resume: fields.boolean()?,
            aborted: fields.boolean()?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.uint(Some(self.handle));
            list.uint(self.delivery_id);
            list.binary(self.delivery_tag.as_deref());
            list.uint(self.message_format);
            list.flag(self.settled == Some(true));
            list.flag(self.more);
            list.skip();
            list.skip();
            list.flag(self.resume);
            list.flag(self.aborted);
        });
    }
}

/// The `disposition` performative, which updates the state of a range of deliveries.
#[derive(Debug, Clone, PartialEq)]
pub struct Disposition {
    /// The role of the endpoint that sends this frame.
    pub role: Role,
    /// The first delivery ID of the range.
    pub first: u32,
    /// The last delivery ID of the range. The default is `first`.
    pub last: Option<u32>,
    /// Whether the sender of this frame has settled the deliveries.
    pub settled: bool,
    /// The state of the deliveries.
    pub state: Option<DeliveryState>,
}

impl Disposition {
    pub(super) const CODE: u64 = 0x15;

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            role: Role::from_flag(fields.boolean()?),
            first: fields.required_number("first")?,
            last: fields.number("last")?,
            settled: fields.boolean()?,
            state: DeliveryState::read(&mut fields)?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.boolean(self.role.is_receiver());
            list.uint(Some(self.first));
            list.uint(self.last);
            list.flag(self.settled);
            match &self.state {
                Some(state) => state.write(list),
                None => list.skip(),
            }
        });
    }
}
