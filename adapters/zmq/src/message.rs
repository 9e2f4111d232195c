//! Messages and the properties of their senders.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::zmtp::{Frames, Metadata, SocketType};
use std::sync::Arc;

/// A message of one or more frames. A received message also identifies its sender.
#[derive(Debug, Clone)]
pub struct Message {
    pub(crate) frames: Frames,
    pub(crate) peer: Option<Arc<PeerInfo>>,
}

impl Message {
    /// Creates a message from `frames`. An empty iterator produces one empty frame.
    #[must_use]
    pub fn multipart(frames: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        Self {
            frames: Frames::many(frames.into_iter().map(Into::into).collect()),
            peer: None,
        }
    }

    /// Returns the frames.
    #[must_use]
    pub fn frames(&self) -> &[Bytes] {
        self.frames.as_slice()
    }

    /// Consumes the message and returns its frames.
    #[must_use]
    pub fn into_frames(self) -> Vec<Bytes> {
        self.frames.into_vec()
    }

    /// Returns the first frame. Every message has at least one.
    #[must_use]
    pub fn first(&self) -> &Bytes {
        self.frames.first()
    }

    /// Returns the total size of all frames in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.frames.bytes()
    }

    /// Returns the sender, or `None` if the message was created locally.
    #[must_use]
    pub fn peer(&self) -> Option<&PeerInfo> {
        self.peer.as_deref()
    }
}

impl PartialEq for Message {
    /// Compares the frames and ignores the sender.
    fn eq(&self, other: &Self) -> bool {
        self.frames == other.frames
    }
}

impl Eq for Message {}

impl<B: Into<Bytes>> From<B> for Message {
    fn from(frame: B) -> Self {
        Self {
            frames: Frames::one(frame.into()),
            peer: None,
        }
    }
}

/// The properties of a connected peer.
///
/// `user_id` and `curve_key` are authenticated by the security mechanism. The socket type, routing
/// ID and metadata that the peer announces are not. In particular, a routing ID is an address
/// within one ROUTER socket, not an identity.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PeerInfo {
    /// The connection ID, unique for the lifetime of the socket.
    pub connection: u64,
    /// The socket type that the peer announced.
    pub socket_type: Option<SocketType>,
    /// The routing ID by which a ROUTER addresses the peer. On other sockets, it is empty unless
    /// the peer announced one.
    pub routing_id: Bytes,
    /// The user ID that authentication assigned.
    pub user_id: Option<String>,
    /// The long-term public key of a CURVE client.
    pub curve_key: Option<[u8; 32]>,
    /// The remote address of a TCP connection.
    pub remote_address: Option<SocketAddr>,
    /// Properties that the peer announced and the authentication handler added.
    pub metadata: Metadata,
    /// Endpoint of this socket through which it is connected.
    pub endpoint: String,
    /// Whether the peer uses ZMTP 3.1 or later, and so accepts commands after the handshake.
    pub is_zmtp_3_1: bool,
}
