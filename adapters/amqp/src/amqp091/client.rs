//! Connections to an AMQP 0-9-1 broker. No type of the `lapin` library is visible outside this
//! module.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `managed` | keeps one connection open |
//! | `open` | dials the broker and performs the handshake |
//! | `frame_sanitizer` | edits the incoming frames that `lapin` would mishandle |
//! | `download` | predicts whether the broker will cut off a large message |
//! | `heartbeat` | detects a silent broker |
//! | `read_window` | limits the bytes of a channel's deliveries |
//! | `returns` | matches `basic.return` to published messages |
//! | `connection` | connections, channels, consumers and publisher confirms |
//! | `error` | the errors of the client |
//! | `topology`, `binding` | checks and declares queues, exchanges and bindings |
//! | `value` | field values and message properties |
//! | `convert` | converts field values and properties in both directions |

pub(crate) mod binding;
mod connection;
mod convert;
mod download;
mod error;
mod frame_sanitizer;
mod heartbeat;
pub(crate) mod managed;
mod open;
mod read_window;
mod returns;
pub(crate) mod topology;
pub(crate) mod value;

pub(crate) use self::error::ClientError;
pub(crate) use connection::{
    Channel, ChannelDelivery, Connection, ConnectionEvent, ConsumeOptions, Consumer, PublishResult,
    PublisherConfirm,
};
pub(crate) use download::Pace;
pub(crate) use open::open;
pub(crate) use read_window::{Body, ReadWindow, WindowLimits};
