//! Wraps `lapin`, the AMQP 0-9-1 library. None of its types is visible outside this module.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `open` | dials the broker and performs the handshake |
//! | `frame_sanitizer` | repairs incoming frames that `lapin` would treat as fatal |
//! | `heartbeat` | detects a silent broker |
//! | `returns` | matches `basic.return` to published messages |
//! | `connection` | connections, channels, consumers and publisher confirms |
//! | `convert` | converts field values and properties in both directions |

mod connection;
mod convert;
mod frame_sanitizer;
mod heartbeat;
mod open;
mod returns;

pub(crate) use connection::{
    Channel, ChannelDelivery, ClientError, Connection, ConnectionEvent, ConsumeOptions, Consumer,
    PublishResult, PublisherConfirm,
};
pub(crate) use open::open;
