//! Sends the datagrams of one flow on one connection. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use quinn::SendDatagramError;
use weida_protocol::{LOCAL_MAX_DATAGRAM, flow_prefix};

use crate::connection::{Connection, DatagramQueue};
use crate::link::Link;

/// A cloneable sender for one flow on one connection.
#[derive(Clone)]
pub(crate) struct DatagramSender {
    connection: Connection,
    id: u64,
    /// On local transports: datagrams not yet written to the FLOW stream.
    records: Option<Arc<DatagramQueue>>,
}

/// Error from sending a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatagramError {
    TooLarge {
        max: usize,
    },
    /// The connection does not support datagrams.
    Unavailable,
    /// The connection is closed.
    Closed,
}

impl DatagramSender {
    /// Allocates a flow ID on `connection`. Returns `None` if datagrams were not negotiated.
    pub(crate) fn new(connection: &Connection) -> Option<Self> {
        let id = connection.flows()?.next_id();
        let max_bytes = connection.limits().datagram_send_bytes;
        let records = match connection.link() {
            Link::Quic(_) => None,
            Link::Inproc(_) | Link::Unix(_) => Some(Arc::new(DatagramQueue::new(max_bytes))),
        };
        Some(Self {
            connection: connection.clone(),
            id,
            records,
        })
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn records(&self) -> Option<&Arc<DatagramQueue>> {
        self.records.as_ref()
    }

    /// Returns the current maximum payload size, or `None` if datagrams are unavailable.
    pub(crate) fn max_payload(&self) -> Option<usize> {
        match self.connection.link() {
            Link::Quic(quic) => {
                let (_, prefix_bytes) = flow_prefix(self.id).ok()?;
                quic.max_datagram_size()?.checked_sub(prefix_bytes)
            }
            Link::Inproc(_) | Link::Unix(_) => Some(LOCAL_MAX_DATAGRAM),
        }
    }

    /// Passes one datagram to the connection without waiting.
    pub(crate) fn send(&self, payload: Bytes) -> Result<(), DatagramError> {
        if self.connection.link().is_closed() {
            return Err(DatagramError::Closed);
        }
        let max = self.max_payload().ok_or(DatagramError::Unavailable)?;
        if payload.len() > max {
            return Err(DatagramError::TooLarge { max });
        }
        match (self.connection.link(), &self.records) {
            (Link::Quic(quic), _) => {
                let (prefix, prefix_bytes) =
                    flow_prefix(self.id).map_err(|_| DatagramError::Unavailable)?;
                let mut datagram = BytesMut::with_capacity(prefix_bytes + payload.len());
                datagram.put_slice(&prefix[..prefix_bytes]);
                datagram.put_slice(&payload);
                quic.send_datagram(datagram.freeze())
                    .map_err(|error| match error {
                        SendDatagramError::TooLarge => DatagramError::TooLarge { max },
                        SendDatagramError::ConnectionLost(_) => DatagramError::Closed,
                        SendDatagramError::UnsupportedByPeer | SendDatagramError::Disabled => {
                            DatagramError::Unavailable
                        }
                    })
            }
            (Link::Inproc(_) | Link::Unix(_), Some(records)) => {
                records.push(payload);
                Ok(())
            }
            (Link::Inproc(_) | Link::Unix(_), None) => Err(DatagramError::Unavailable),
        }
    }
}
