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

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};
use weida_bridge::cluster::Channel;

use crate::broker::auth::ClientAddr;
use crate::broker::io::ReadBuffer;
use crate::broker::session::DisconnectRequest;

const VERSION: u8 = 1;
/// The size of the version and the length.
const HEADER_BYTES: usize = 5;
/// The largest request. rustls accepts a certificate chain of up to 64 KiB.
const MAX_REQUEST_BYTES: usize = 128 << 10;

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

/// An error reading a [`Request`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("the channel has ended")]
    Ended,
    #[error("unknown relay protocol version {0}; run the same release on all gateways")]
    Version(u8),
    #[error("the request has {0} bytes, but the limit is {MAX_REQUEST_BYTES}")]
    TooLarge(usize),
    #[error(transparent)]
    Malformed(#[from] ciborium::de::Error<io::Error>),
}

impl Request {
    /// Encodes the request, followed by `rest`.
    pub(crate) fn encode(&self, rest: &[u8]) -> Vec<u8> {
        let mut bytes = vec![VERSION; HEADER_BYTES];
        ciborium::into_writer(self, &mut bytes).expect("writing to a vector cannot fail");
        let length = u32::try_from(bytes.len() - HEADER_BYTES).unwrap_or(u32::MAX);
        bytes[1..HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(rest);
        bytes
    }

    /// Reads a request, and leaves the bytes that follow it in `read`.
    pub(crate) async fn read(
        channel: &mut Channel,
        read: &mut ReadBuffer,
    ) -> Result<Self, RequestError> {
        loop {
            if let Some((&[version, length @ ..], body)) =
                read.bytes.split_first_chunk::<HEADER_BYTES>()
            {
                let length = u32::from_be_bytes(length) as usize;
                if version != VERSION {
                    return Err(RequestError::Version(version));
                }
                if length > MAX_REQUEST_BYTES {
                    return Err(RequestError::TooLarge(length));
                }
                if let Some(body) = body.get(..length) {
                    let request = ciborium::from_reader(body)?;
                    read.bytes.advance(HEADER_BYTES + length);
                    return Ok(request);
                }
            }
            if !matches!(poll_fn(|cx| read.poll_fill(channel, cx)).await, Ok(1..)) {
                return Err(RequestError::Ended);
            }
        }
    }
}
