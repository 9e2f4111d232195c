//! The `open` performative. [AMQP10 2.7.1]

use super::decode_error::DecodeError;
use super::reader::{Fields, Reader};
use super::writer::Writer;

/// The `open` performative, which negotiates the connection's parameters.
#[derive(Debug, Clone, PartialEq)]
pub struct Open {
    /// The container ID. It is chosen by the peer and not authenticated.
    pub container_id: Box<str>,
    /// The name of the target host.
    pub hostname: Option<Box<str>>,
    /// The largest frame that the sender of this frame accepts.
    pub max_frame_size: u32,
    /// The highest channel number that the sender of this frame accepts.
    pub channel_max: u16,
    /// The idle time in milliseconds after which the sender of this frame closes the connection.
    pub idle_timeout_millis: Option<u32>,
    /// The `product` connection property of the peer. It is never written.
    pub product: Option<Box<str>>,
}

impl Open {
    pub(super) const CODE: u64 = 0x10;

    /// Creates an `open` with the specification's defaults.
    #[must_use]
    pub fn new(container_id: &str) -> Self {
        Self {
            container_id: container_id.into(),
            hostname: None,
            max_frame_size: u32::MAX,
            channel_max: u16::MAX,
            idle_timeout_millis: None,
            product: None,
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            container_id: fields.required_string("container-id")?,
            hostname: fields.string()?,
            max_frame_size: fields.number("max-frame-size")?.unwrap_or(u32::MAX),
            channel_max: fields.number("channel-max")?.unwrap_or(u16::MAX),
            idle_timeout_millis: fields.number("idle-time-out")?,
            product: product(&mut fields),
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.string(Some(&self.container_id));
            list.string(self.hostname.as_deref());
            list.uint(Some(self.max_frame_size));
            list.ushort(Some(self.channel_max));
            list.uint(self.idle_timeout_millis);
        });
    }
}

/// Reads the `product` property, which follows two lists of locales and two of capabilities.
fn product(fields: &mut Fields<'_>) -> Option<Box<str>> {
    for _ in 0..4 {
        fields.value().ok()?;
    }
    let properties = fields.value().ok()?;
    // The name that Qpid Broker-J states depends on how it was packaged.
    if properties.get("qpid.instance_name").is_some() {
        return Some("Broker-J".into());
    }
    Some(properties.get("product")?.as_text()?.into())
}
