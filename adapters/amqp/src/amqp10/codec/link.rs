//! `attach` and `detach`. [AMQP10 2.7.3] [AMQP10 2.7.7]

use super::decode_error::DecodeError;
use super::error::ErrorBody;
use super::reader::Reader;
use super::terminus::{Source, Target};
use super::value::Value;
use super::writer::Writer;

/// The role of a link endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// The endpoint sends messages.
    Sender,
    /// The endpoint receives messages.
    Receiver,
}

impl Role {
    /// Returns the role of the link's other endpoint.
    #[must_use]
    pub const fn opposite(self) -> Self {
        match self {
            Self::Sender => Self::Receiver,
            Self::Receiver => Self::Sender,
        }
    }

    pub(super) const fn from_flag(receiver: bool) -> Self {
        if receiver {
            Self::Receiver
        } else {
            Self::Sender
        }
    }

    pub(super) const fn is_receiver(self) -> bool {
        matches!(self, Self::Receiver)
    }
}

/// The settlement policy of a sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SenderSettleMode {
    /// All deliveries are sent unsettled.
    Unsettled,
    /// All deliveries are sent settled.
    Settled,
    /// The sender chooses for each delivery.
    #[default]
    Mixed,
}

/// The settlement policy of a receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReceiverSettleMode {
    /// The receiver settles when it sends the outcome.
    #[default]
    First,
    /// The receiver settles only after the sender has settled.
    Second,
}

/// The `attach` performative, which attaches a link to a session.
#[derive(Debug, Clone, PartialEq)]
pub struct Attach {
    /// The link name. It identifies the link together with its direction.
    pub name: Box<str>,
    /// The link's handle within the session.
    pub handle: u32,
    /// The role of the endpoint that sends this frame.
    pub role: Role,
    /// The sender's settlement policy.
    pub snd_settle_mode: SenderSettleMode,
    /// The receiver's settlement policy.
    pub rcv_settle_mode: ReceiverSettleMode,
    /// The source terminus. `None` in a response rejects the link.
    pub source: Option<Source>,
    /// The target terminus. `None` in a response rejects the link.
    pub target: Option<Target>,
    /// The unsettled deliveries of an earlier attachment. Any map, even an empty one, requests
    /// resumption.
    pub unsettled: Option<Value>,
    /// Whether `unsettled` was truncated to fit into the frame.
    pub incomplete_unsettled: bool,
    /// The sender's initial `delivery-count`.
    pub initial_delivery_count: Option<u32>,
    /// The maximum message size. `None` and 0 mean unlimited.
    pub max_message_size: Option<u64>,
    /// The link properties to send. Those of the peer are not decoded.
    pub properties: Value,
}

impl Attach {
    pub(super) const CODE: u64 = 0x12;

    /// Creates an `attach` with the specification's defaults.
    #[must_use]
    pub fn new(name: &str, handle: u32, role: Role) -> Self {
        Self {
            name: name.into(),
            handle,
            role,
            snd_settle_mode: SenderSettleMode::default(),
            rcv_settle_mode: ReceiverSettleMode::default(),
            source: None,
            target: None,
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: (role == Role::Sender).then_some(0),
            max_message_size: None,
            properties: Value::Null,
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        let name = fields.required_string("name")?;
        let handle = fields.required_number("handle")?;
        let role = Role::from_flag(fields.boolean()?);
        let mode = "snd-settle-mode";
        let snd_settle_mode = match fields.number::<u8>(mode)? {
            Some(0) => SenderSettleMode::Unsettled,
            Some(1) => SenderSettleMode::Settled,
            None | Some(2) => SenderSettleMode::Mixed,
            Some(_) => return Err(DecodeError::Invalid { name: mode }),
        };
        let mode = "rcv-settle-mode";
        let rcv_settle_mode = match fields.number::<u8>(mode)? {
            None | Some(0) => ReceiverSettleMode::First,
            Some(1) => ReceiverSettleMode::Second,
            Some(_) => return Err(DecodeError::Invalid { name: mode }),
        };
        let source = Source::read(&mut fields)?;
        let target = Target::read(&mut fields)?;
        let unsettled = Some(fields.value()?).filter(|value| *value != Value::Null);
        Ok(Self {
            name,
            handle,
            role,
            snd_settle_mode,
            rcv_settle_mode,
            source,
            target,
            unsettled,
            incomplete_unsettled: fields.boolean()?,
            initial_delivery_count: fields.number("initial-delivery-count")?,
            max_message_size: fields.number("max-message-size")?,
            properties: Value::Null,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.string(Some(&self.name));
            list.uint(Some(self.handle));
            list.boolean(self.role.is_receiver());
            list.ubyte(match self.snd_settle_mode {
                SenderSettleMode::Unsettled => Some(0),
                SenderSettleMode::Settled => Some(1),
                SenderSettleMode::Mixed => None,
            });
            list.ubyte(match self.rcv_settle_mode {
                ReceiverSettleMode::First => None,
                ReceiverSettleMode::Second => Some(1),
            });
            list.field(self.source.as_ref(), |writer, source| source.write(writer));
            list.field(self.target.as_ref(), |writer, target| target.write(writer));
            list.value(self.unsettled.as_ref().unwrap_or(&Value::Null));
            list.flag(self.incomplete_unsettled);
            list.uint(self.initial_delivery_count);
            list.ulong(self.max_message_size);
            // The offered and the desired capabilities.
            list.value(&Value::Null);
            list.value(&Value::Null);
            list.value(&self.properties);
        });
    }
}

/// The `detach` performative, which detaches a link from its session.
#[derive(Debug, Clone, PartialEq)]
pub struct Detach {
    /// The link's handle within the session.
    pub handle: u32,
    /// Whether the link is closed permanently, instead of only detached.
    pub closed: bool,
    /// The error that caused the detach.
    pub error: Option<ErrorBody>,
}

impl Detach {
    pub(super) const CODE: u64 = 0x16;

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            handle: fields.required_number("handle")?,
            closed: fields.boolean()?,
            error: ErrorBody::read(&mut fields)?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.uint(Some(self.handle));
            list.flag(self.closed);
            list.field(self.error.as_ref(), |writer, error| error.write(writer));
        });
    }
}
