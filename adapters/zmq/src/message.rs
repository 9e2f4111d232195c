//! Messages and the properties of their senders.

mod convert;

pub use convert::IntoFrame;

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::slice::{self, SliceIndex};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::zmtp::{Frames, Metadata, SocketType};

/// A sequence of frames that is delivered whole or not at all.
///
/// You rarely need to build one, because `send` converts its argument. A string or a byte string
/// (see [`IntoFrame`]) becomes one frame. An array, tuple, slice or vector of them becomes one
/// frame per element.
///
/// A message has the methods of a deque. Cloning it does not copy the contents of its frames.
///
/// ```
/// use weida_zmq::Message;
///
/// let mut request = Message::from(("client-7", "", 21_u32.to_string()));
/// let routing_id = request.pop_front().unwrap();
/// assert_eq!(request.len(), 2);
/// assert_eq!(request.text(1)?, "21");
///
/// let mut reply = Message::from(["", "42"]);
/// reply.push_front(routing_id);
/// assert_eq!(reply[0], "client-7");
/// if let [_routing_id, _delimiter, body] = reply.frames() {
///     assert_eq!(body, "42");
/// }
/// # Ok::<(), weida_zmq::Error>(())
/// ```
///
/// A received message has at least one frame. Sending a message without frames fails with
/// [`Error::MissingFrame`].
#[derive(Clone)]
pub struct Message {
    pub(crate) frames: Frames,
    pub(crate) peer: Option<Arc<PeerInfo>>,
}

impl Message {
    /// Creates a message without frames.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            frames: Frames::NONE,
            peer: None,
        }
    }

    /// Creates a message with one frame per item.
    #[must_use]
    pub fn multipart(frames: impl IntoIterator<Item = impl IntoFrame>) -> Self {
        Self {
            frames: Frames::exactly(frames.into_iter().map(IntoFrame::into_frame).collect()),
            peer: None,
        }
    }

    /// Returns the frames as a slice.
    #[must_use]
    pub fn frames(&self) -> &[Bytes] {
        self.frames.as_slice()
    }

    /// Consumes the message and returns its frames.
    #[must_use]
    pub fn into_frames(self) -> Vec<Bytes> {
        self.frames.into_vec()
    }

    /// Returns the number of frames.
    #[must_use]
    pub fn len(&self) -> usize {
        self.frames.len()
    }

    /// Returns whether the message has no frames.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frames().is_empty()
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

    /// Returns the first frame, which every received message has.
    ///
    /// # Panics
    ///
    /// Panics if the message has no frames. [`front`](Self::front) returns an `Option` instead.
    #[must_use]
    pub fn first(&self) -> &Bytes {
        &self[0]
    }

    /// Returns the frame at `index` as text.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingFrame`] or [`Error::NotUtf8`].
    pub fn text(&self, index: usize) -> Result<&str, Error> {
        let frame = self.get(index).ok_or(Error::MissingFrame { index })?;
        str::from_utf8(frame).map_err(|_| Error::NotUtf8 { index })
    }

    /// Returns the frame at `index`.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&Bytes> {
        self.frames().get(index)
    }

    /// Returns the frame at `index`, so that it can be replaced.
    pub fn get_mut(&mut self, index: usize) -> Option<&mut Bytes> {
        self.frames.as_mut_slice().get_mut(index)
    }

    /// Returns the first frame.
    #[must_use]
    pub fn front(&self) -> Option<&Bytes> {
        self.frames().first()
    }

    /// Returns the last frame.
    #[must_use]
    pub fn back(&self) -> Option<&Bytes> {
        self.frames().last()
    }

    /// Returns the last frame, so that it can be replaced.
    pub fn back_mut(&mut self) -> Option<&mut Bytes> {
        self.frames.as_mut_slice().last_mut()
    }

    /// Returns an iterator over the frames.
    pub fn iter(&self) -> slice::Iter<'_, Bytes> {
        self.frames().iter()
    }

    /// Returns an iterator that can replace the frames.
    pub fn iter_mut(&mut self) -> slice::IterMut<'_, Bytes> {
        self.frames.as_mut_slice().iter_mut()
    }

    /// Adds a frame at the front.
    pub fn push_front(&mut self, frame: impl IntoFrame) {
        self.insert(0, frame);
    }

    /// Adds a frame at the end.
    pub fn push_back(&mut self, frame: impl IntoFrame) {
        self.insert(self.len(), frame);
    }

    /// Inserts a frame at `index`.
    ///
    /// # Panics
    ///
    /// Panics if `index` is greater than the number of frames.
    pub fn insert(&mut self, index: usize, frame: impl IntoFrame) {
        let frame = frame.into_frame();
        self.frames.edit(|frames| frames.insert(index, frame));
    }

    /// Removes and returns the first frame.
    pub fn pop_front(&mut self) -> Option<Bytes> {
        self.remove(0)
    }

    /// Removes and returns the last frame.
    pub fn pop_back(&mut self) -> Option<Bytes> {
        self.remove(self.len().checked_sub(1)?)
    }

    /// Removes and returns the frame at `index`.
    pub fn remove(&mut self, index: usize) -> Option<Bytes> {
        let frame = std::mem::take(self.get_mut(index)?);
        match self.len() {
            // A single frame is stored inline, and `edit` would allocate.
            1 => self.clear(),
            _ => drop(self.frames.edit(|frames| frames.remove(index))),
        }
        Some(frame)
    }

    /// Moves all frames of `other` to the end of this message.
    pub fn append(&mut self, other: &mut Self) {
        let other = std::mem::replace(&mut other.frames, Frames::NONE);
        self.frames.edit(|frames| other.append_to(frames));
    }

    /// Keeps the first `at` frames, and returns the others as a message from the same sender.
    ///
    /// Unlike a deque, a message with fewer frames does not panic but returns an empty message,
    /// because the peer chooses the number of frames.
    #[must_use = "use `truncate` to drop the other frames"]
    pub fn split_off(&mut self, at: usize) -> Self {
        let at = at.min(self.len());
        Self {
            frames: Frames::exactly(self.frames.edit(|frames| frames.split_off(at))),
            peer: self.peer.clone(),
        }
    }

    /// Keeps at most the first `len` frames.
    pub fn truncate(&mut self, len: usize) {
        self.frames.edit(|frames| frames.truncate(len));
    }

    /// Removes all frames.
    pub fn clear(&mut self) {
        self.frames = Frames::NONE;
    }
}

impl Default for Message {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl PartialEq for Message {
    /// Compares the frames and ignores the sender.
    fn eq(&self, other: &Self) -> bool {
        self.frames() == other.frames()
    }
}

impl Eq for Message {}

impl<I: SliceIndex<[Bytes]>> Index<I> for Message {
    type Output = I::Output;

    fn index(&self, index: I) -> &I::Output {
        &self.frames()[index]
    }
}

impl<I: SliceIndex<[Bytes]>> IndexMut<I> for Message {
    fn index_mut(&mut self, index: I) -> &mut I::Output {
        &mut self.frames.as_mut_slice()[index]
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
    /// The result of the gateway's authentication.
    #[cfg_attr(
        not(feature = "bridge"),
        expect(dead_code, reason = "only the gateway reads it")
    )]
    pub(crate) login: Option<Arc<dyn std::any::Any + Send + Sync>>,
}

/// Error returned by `try_send`. It contains the message that could not be queued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct TrySendError {
    /// The cause of the failure.
    pub reason: Error,
    /// The unsent message.
    pub message: Message,
}

impl From<TrySendError> for Error {
    fn from(error: TrySendError) -> Self {
        error.reason
    }
}

impl From<TrySendError> for std::io::Error {
    fn from(error: TrySendError) -> Self {
        error.reason.into()
    }
}
