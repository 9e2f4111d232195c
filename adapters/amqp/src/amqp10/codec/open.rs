//! The `open` performative. [AMQP10 2.7.1]

use super::decode_error::DecodeError;
use super::reader::{Fields, Reader};
use super::value::Value;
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
    /// Whether the peer announces that a `close` with an error follows. It is never written.
    pub is_refusal: bool,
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
            is_refusal: false,
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        let mut open = Self {
            container_id: fields.required_string("container-id")?,
            hostname: fields.string()?,
            max_frame_size: fields.number("max-frame-size")?.unwrap_or(u32::MAX),
            channel_max: fields.number("channel-max")?.unwrap_or(u16::MAX),
            idle_timeout_millis: fields.number("idle-time-out")?,
            product: None,
            is_refusal: false,
        };
        if let Some(properties) = properties(&mut fields) {
            open.product = product(&properties);
            let failed = properties.get("amqp:connection-establishment-failed");
            open.is_refusal = failed == Some(&Value::Boolean(true));
        }
        Ok(open)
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

/// Reads the properties, which follow two lists of locales and two of capabilities.
fn properties(fields: &mut Fields<'_>) -> Option<Value> {
    for _ in 0..4 {
        fields.value().ok()?;
    }
    fields.value().ok()
}

fn product(properties: &Value) -> Option<Box<str>> {
    // The name that Qpid Broker-J states depends on how it was packaged.
    if properties.get("qpid.instance_name").is_some() {
        return Some("Broker-J".into());
    }
    Some(properties.get("product")?.as_text()?.into())
}
