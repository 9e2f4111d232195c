//! The termini of a link: its source and its target. [AMQP10 3.5]

use super::decode_error::DecodeError;
use super::reader::{Fields, Reader};
use super::value::Value;
use super::writer::{FieldList, Writer};

/// The source terminus of a link. [AMQP10 3.5.3]
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Source {
    /// The address of the node. It is `None` in a request for a dynamic node.
    pub address: Option<Box<str>>,
    /// The terminus durability: 0 for none, 1 for the configuration, 2 for the unsettled state too.
    pub durable: u32,
    /// The event that starts the expiry timer.
    pub expiry: ExpiryPolicy,
    /// The duration of the expiry timer in seconds.
    pub timeout_secs: u32,
    /// Whether the peer is asked to create a node and return its address.
    pub dynamic: bool,
    /// The distribution mode: `move` consumes messages, `copy` leaves them for other links.
    pub distribution_mode: Option<Box<str>>,
    /// The filter set. A filter that is absent from the response is not applied.
    pub filter: Value,
    /// The outcomes that the receiver may choose.
    pub outcomes: Vec<Box<str>>,
    /// The requested or offered extension capabilities.
    pub capabilities: Vec<Box<str>>,
}

/// The target terminus of a link. [AMQP10 3.5.4]
#[derive(Debug, Clone, PartialEq)]
pub enum Target {
    /// A node.
    Node {
        /// The address of the node. It is `None` for the anonymous relay and for a dynamic node.
        address: Option<Box<str>>,
        /// See [`Source::durable`].
        durable: u32,
        /// See [`Source::expiry`].
        expiry: ExpiryPolicy,
        /// See [`Source::timeout_secs`].
        timeout_secs: u32,
        /// See [`Source::dynamic`].
        dynamic: bool,
        /// See [`Source::capabilities`].
        capabilities: Vec<Box<str>>,
    },
    /// A transaction coordinator.
    Coordinator,
}

/// The event that starts the expiry timer of a terminus. [AMQP10 3.5.6]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ExpiryPolicy {
    /// The link is detached.
    LinkDetach,
    /// The session ends.
    #[default]
    SessionEnd,
    /// The connection is closed.
    ConnectionClose,
    /// The terminus never expires.
    Never,
}

impl ExpiryPolicy {
    const ALL: [(Self, &'static str); 4] = [
        (Self::LinkDetach, "link-detach"),
        (Self::SessionEnd, "session-end"),
        (Self::ConnectionClose, "connection-close"),
        (Self::Never, "never"),
    ];

    fn read(fields: &mut Fields<'_>) -> Result<Self, DecodeError> {
        let name = "expiry-policy";
        let Some(symbol) = fields.symbol()? else {
            return Ok(Self::default());
        };
        let known = Self::ALL.iter().find(|(_, known)| **known == *symbol);
        known
            .map(|(expiry, _)| *expiry)
            .ok_or(DecodeError::Invalid { name })
    }

    fn write(self, list: &mut FieldList) {
        if self == Self::default() {
            list.symbol(None);
            return;
        }
        let known = Self::ALL.iter().find(|(expiry, _)| *expiry == self);
        list.symbol(known.map(|(_, symbol)| *symbol));
    }
}

impl Source {
    const CODE: u64 = 0x28;

    pub(super) fn read(fields: &mut Fields<'_>) -> Result<Option<Self>, DecodeError> {
        fields.composite(Self::CODE, Self::read_fields)
    }

    fn read_fields(mut fields: Fields<'_>) -> Result<Self, DecodeError> {
        let address = fields.string()?;
        let durable = fields.number("durable")?.unwrap_or(0);
        let expiry = ExpiryPolicy::read(&mut fields)?;
        let timeout_secs = fields.number("timeout")?.unwrap_or(0);
        let dynamic = fields.boolean()?;
        fields.value()?; // dynamic-node-properties: unused
        let distribution_mode = fields.symbol()?;
        let filter = fields.value()?;
        fields.value()?; // default-outcome: unused, because every delivery gets an explicit one
        let outcomes = fields.symbols()?;
        let capabilities = fields.symbols()?;
        Ok(Self {
            address,
            durable,
            expiry,
            timeout_secs,
            dynamic,
            distribution_mode,
            filter,
            outcomes,
            capabilities,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        writer.described(Self::CODE, |list| {
            list.string(self.address.as_deref());
            list.uint(Some(self.durable).filter(|value| *value > 0));
            self.expiry.write(list);
            list.uint(Some(self.timeout_secs).filter(|value| *value > 0));
            list.flag(self.dynamic);
            list.skip();
            list.symbol(self.distribution_mode.as_deref());
            list.value(&self.filter);
            list.skip();
            list.symbols(&self.outcomes);
            list.symbols(&self.capabilities);
        });
    }
}

impl Target {
    const CODE: u64 = 0x29;
    const COORDINATOR: u64 = 0x30;

    /// Creates a non-durable target.
    #[must_use]
    pub fn node(address: Option<&str>) -> Self {
        Self::Node {
            address: address.map(Into::into),
            durable: 0,
            expiry: ExpiryPolicy::default(),
            timeout_secs: 0,
            dynamic: false,
            capabilities: Vec::new(),
        }
    }

    /// Returns the address, if the target is a node that has one.
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        match self {
            Self::Node { address, .. } => address.as_deref(),
            Self::Coordinator => None,
        }
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Result<Option<Self>, DecodeError> {
        fields.described(|code, reader| match code {
            Self::CODE => Self::read_fields(reader),
            Self::COORDINATOR => {
                reader.list()?;
                Ok(Self::Coordinator)
            }
            code => Err(DecodeError::Descriptor { code }),
        })
    }

    fn read_fields(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        let address = fields.string()?;
        let durable = fields.number("durable")?.unwrap_or(0);
        let expiry = ExpiryPolicy::read(&mut fields)?;
        let timeout_secs = fields.number("timeout")?.unwrap_or(0);
        let dynamic = fields.boolean()?;
        fields.value()?; // dynamic-node-properties: unused
        Ok(Self::Node {
            address,
            durable,
            expiry,
            timeout_secs,
            dynamic,
            capabilities: fields.symbols()?,
        })
    }

    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Coordinator => writer.described(Self::COORDINATOR, |_| {}),
            Self::Node {
                address,
                durable,
                expiry,
                timeout_secs,
                dynamic,
                capabilities,
            } => writer.described(Self::CODE, |list| {
                list.string(address.as_deref());
                list.uint(Some(*durable).filter(|value| *value > 0));
                expiry.write(list);
                list.uint(Some(*timeout_secs).filter(|value| *value > 0));
                list.flag(*dynamic);
                list.skip();
                list.symbols(capabilities);
            }),
        }
    }
}
