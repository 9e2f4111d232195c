//! `begin` and `flow`. [AMQP10 2.7.2] [AMQP10 2.7.4]

use super::decode_error::DecodeError;
use super::reader::Reader;
use super::writer::Writer;

/// The `begin` performative, which begins a session on a channel.
#[derive(Debug, Clone, PartialEq)]
pub struct Begin {
    /// The channel of the `begin` that this one responds to, or `None` for a new session.
    pub remote_channel: Option<u16>,
    /// The ID of the first transfer that the sender of this frame will send.
    pub next_outgoing_id: u32,
    /// The number of transfers that the sender of this frame can receive.
    pub incoming_window: u32,
    /// The number of transfers that the sender of this frame can send.
    pub outgoing_window: u32,
    /// The highest link handle that the sender of this frame accepts.
    pub handle_max: u32,
}

impl Begin {
    pub(super) const CODE: u64 = 0x11;

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            remote_channel: fields.number("remote-channel")?,
            next_outgoing_id: fields.required_number("next-outgoing-id")?,
            incoming_window: fields.required_number("incoming-window")?,
            outgoing_window: fields.required_number("outgoing-window")?,
            handle_max: fields.number("handle-max")?.unwrap_or(u32::MAX),
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.ushort(self.remote_channel);
            list.uint(Some(self.next_outgoing_id));
            list.uint(Some(self.incoming_window));
            list.uint(Some(self.outgoing_window));
            list.uint(Some(self.handle_max));
        });
    }
}

/// The `flow` performative, which updates the flow state of a session and optionally of one link.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Flow {
    /// The ID of the next expected transfer. It is `None` until the peer's `begin` was received.
    pub next_incoming_id: Option<u32>,
    /// The number of transfers that the sender of this frame can receive.
    pub incoming_window: u32,
    /// The ID of the next transfer that the sender of this frame will send.
    pub next_outgoing_id: u32,
    /// The number of transfers that the sender of this frame can send.
    pub outgoing_window: u32,
    /// The link to which the remaining fields apply.
    pub handle: Option<u32>,
    /// The link's `delivery-count`.
    pub delivery_count: Option<u32>,
    /// The number of deliveries that the sender may send beyond `delivery_count`.
    pub link_credit: Option<u32>,
    /// The number of messages that are waiting for credit at the sender.
    pub available: Option<u32>,
    /// Whether the sender must give up credit that it cannot use immediately.
    pub drain: bool,
    /// Whether the peer is asked to respond with its own flow state.
    pub echo: bool,
}

impl Flow {
    pub(super) const CODE: u64 = 0x13;

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            next_incoming_id: fields.number("next-incoming-id")?,
            incoming_window: fields.required_number("incoming-window")?,
            next_outgoing_id: fields.required_number("next-outgoing-id")?,
            outgoing_window: fields.required_number("outgoing-window")?,
            handle: fields.number("handle")?,
            delivery_count: fields.number("delivery-count")?,
            link_credit: fields.number("link-credit")?,
            available: fields.number("available")?,
            drain: fields.boolean()?,
            echo: fields.boolean()?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.uint(self.next_incoming_id);
            list.uint(Some(self.incoming_window));
            list.uint(Some(self.next_outgoing_id));
            list.uint(Some(self.outgoing_window));
            list.uint(self.handle);
            list.uint(self.delivery_count);
            list.uint(self.link_credit);
            list.uint(self.available);
            list.flag(self.drain);
            list.flag(self.echo);
        });
    }
}
