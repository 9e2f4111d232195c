//! The protocol on a channel from a front end to a shard.
//!
//! ```text
//! front end: VERSION, length, Request::Connect, CONNECT |          | MQTT ...
//! shard:                                                | ACCEPTED | AUTH*, login byte, MQTT ...
//! ```
//!
//! The shard does nothing with a CONNECT before it has sent [`ACCEPTED`], and the front end sends
//! nothing but CONNECT before it has received that, so the front end may try the next owner until
//! then. A rejected client may get no login byte.
//!
//! A request to close connections has its own channel, because a connection's channel can be
//! blocked by backpressure. The shard answers it with [`ACCEPTED`] too.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tracing::warn;
use weida_bridge::cluster::Channel;

use crate::broker::auth::ClientAddr;
use crate::broker::cluster::frames::{self, FrameBuffer};
use crate::broker::session::DisconnectRequest;

const VERSION: u8 = 1;
/// The largest request. rustls accepts a certificate chain of up to 64 KiB.
const MAX_REQUEST_BYTES: u32 = 128 << 10;

// No MQTT packet starts with one of these bytes, because packet type 0 is reserved. [MQTT5 2.1.2]
/// The shard has accepted the request.
pub(crate) const ACCEPTED: u8 = 1;
/// The client has logged in, and holds a permission.
pub(crate) const PERMITTED: u8 = 2;
/// The client has logged in, but holds no permission.
pub(crate) const UNPERMITTED: u8 = 3;

/// The first message on a channel.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    /// The random ID of the listener at the front end.
    pub(crate) front_end: u64,
    pub(crate) action: Action,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Serves the client whose bytes follow.
    Connect(RelayedClient),
    /// Closes the connection with this number.
    Close(u64, DisconnectRequest),
    /// Closes the front end's connections as at shutdown, also those that arrive while this channel
    /// is open. Each may take `ack_timeout` to acknowledge the publishes in flight.
    Shutdown { ack_timeout: Duration },
}

/// The facts about a client that only its front end can know.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayedClient {
    /// The number of the connection at the front end.
    pub(crate) number: u64,
    pub(crate) address: ClientAddr,
    /// The certificate chain, in DER, whose key the client has proved to hold.
    pub(crate) certificates: Vec<Bytes>,
    /// The time since the front end accepted the connection.
    pub(crate) elapsed: Duration,
    /// Whether the front end already relays `max_sessions` clients.
    pub(crate) is_front_end_full: bool,
}

impl Request {
    /// Writes the request, followed by `rest`.
    pub(crate) async fn write(&self, channel: &mut Channel, rest: &[u8]) -> io::Result<()> {
        let mut output = FrameBuffer(vec![VERSION]);
        output.push(self);
        output.0.extend_from_slice(rest);
        output.write_to(channel).await
    }

    /// Reads a request, and nothing that follows it.
    pub(crate) async fn read(channel: &mut Channel) -> io::Result<Self> {
        let (version, length) = (channel.read_u8().await?, channel.read_u32().await?);
        if version != VERSION || length > MAX_REQUEST_BYTES {
            warn!(
                version,
                length, "another gateway runs an incompatible release"
            );
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut body = vec![0; length as usize];
        channel.read_exact(&mut body).await?;
        frames::decode(Some(Ok(body)))
    }
}
