//! The socket types of libzmq's draft API. Their messages have a single frame.

use bytes::Bytes;

use super::handle::into_message;
use super::macros::{impl_recv, socket};
use crate::error::Error;
use crate::message::TrySendError;
use crate::message::{IntoFrame, Message};
use crate::zmtp::is_valid_group;

socket! {
    /// A CLIENT socket: sends round-robin to SERVER peers and receives fair-queued.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let client = weida_zmq::ClientSocket::new(&context)?;
    /// client.connect("tcp://127.0.0.1:5555")?;
    /// client.send("world").await?;
    /// let reply = client.recv().await?;
    /// # Ok(()) }
    /// ```
    ClientSocket, Client
}
socket! {
    /// A SERVER socket: exchanges messages with CLIENT peers, addressed by numeric routing ID.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let server = weida_zmq::ServerSocket::new(&context)?;
    /// server.bind("tcp://*:5555")?;
    /// let (client, request) = server.recv().await?;
    /// server.send_to(client, format!("hello, {}", request.text(0)?))?;
    /// # Ok(()) }
    /// ```
    ServerSocket, Server
}
socket! {
    /// A RADIO socket: sends to the DISH peers that joined a group, and drops messages for full
    /// peers.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let radio = weida_zmq::RadioSocket::new(&context)?;
    /// radio.bind("tcp://*:5556")?;
    /// radio.wait_for_members("weather", 1).await?;
    /// radio.send("weather", "sunny").await?;
    /// # Ok(()) }
    /// ```
    RadioSocket, Radio
}
socket! {
    /// A DISH socket: receives the messages of the groups that it has joined.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let dish = weida_zmq::DishSocket::new(&context)?;
    /// dish.join("weather")?;
    /// dish.connect("tcp://127.0.0.1:5556")?;
    /// let message = dish.recv().await?;
    /// println!("{}: {}", message.text(0)?, message.text(1)?);
    /// # Ok(()) }
    /// ```
    DishSocket, Dish
}
socket! {
    /// A SCATTER socket: like PUSH, with single-frame messages.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let scatter = weida_zmq::ScatterSocket::new(&context)?;
    /// scatter.bind("tcp://*:5557")?;
    /// scatter.send("job").await?;
    /// # Ok(()) }
    /// ```
    ScatterSocket, Scatter
}
socket! {
    /// A GATHER socket: like PULL, with single-frame messages.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let gather = weida_zmq::GatherSocket::new(&context)?;
    /// gather.connect("tcp://127.0.0.1:5557")?;
    /// let job = gather.recv().await?;
    /// # Ok(()) }
    /// ```
    GatherSocket, Gather
}
socket! {
    /// A PEER socket: exchanges messages with other PEER sockets, addressed by numeric routing ID.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let peer = weida_zmq::PeerSocket::new(&context)?;
    /// let other = peer.connect_peer("tcp://127.0.0.1:5558")?;
    /// peer.wait_for_peers(1).await?;
    /// peer.send_to(other, "hello")?;
    /// let (sender, message) = peer.recv().await?;
    /// # Ok(()) }
    /// ```
    PeerSocket, Peer
}
socket! {
    /// A CHANNEL socket: like PAIR, with single-frame messages.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// let channel = weida_zmq::ChannelSocket::new(&context)?;
    /// channel.connect("tcp://127.0.0.1:5559")?;
    /// channel.send("ping").await?;
    /// let answer = channel.recv().await?;
    /// # Ok(()) }
    /// ```
    ChannelSocket, Channel
}

macro_rules! impl_single_frame_send {
    ($($name:ident)*) => {$(
        impl $name {
            /// Queues a single-frame message. Waits while all peers are at their high-water mark.
            ///
            /// # Errors
            ///
            /// Returns [`Error::Again`] after `send_timeout`, or [`Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// If the future is dropped, the message is not queued.
            pub async fn send(&self, body: impl IntoFrame) -> Result<(), Error> {
                self.handle.send(body.into_frame().into()).await
            }

            /// Queues a message without waiting.
            ///
            /// # Errors
            ///
            /// Returns the message and the reason if it cannot be queued.
            pub fn try_send(&self, body: impl IntoFrame) -> Result<(), TrySendError> {
                self.handle.try_send(body.into_frame().into())
            }
        }
    )*};
}

macro_rules! impl_numeric_routing {
    ($($name:ident)*) => {$(
        impl $name {
            /// Sends a single-frame message to the peer with this routing ID, without waiting.
            ///
            /// # Errors
            ///
            /// Returns [`Error::HostUnreachable`] if no peer has the ID, or [`Error::Again`] if its
            /// queue is full.
            pub fn send_to(&self, number: u32, body: impl IntoFrame) -> Result<(), Error> {
                let number = Bytes::copy_from_slice(&number.to_be_bytes());
                self.handle
                    .try_send(Message::multipart([number, body.into_frame()]))
                    .map_err(|error| error.reason)
            }

            /// Receives the next message and the routing ID of its sender.
            ///
            /// # Errors
            ///
            /// Returns [`Error::Again`] after `recv_timeout`, or [`Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// This method is cancel safe.
            pub async fn recv(&self) -> Result<(u32, Message), Error> {
                self.handle.recv().await.map(into_message).map(with_routing_id)
            }

            /// Receives the next message and the routing ID of its sender, without waiting.
            ///
            /// # Errors
            ///
            /// Returns [`Error::Again`] if no message is queued.
            pub fn try_recv(&self) -> Result<(u32, Message), Error> {
                self.handle.try_recv().map(into_message).map(with_routing_id)
            }
        }
    )*};
}

/// Pairs a message with its sender's numeric routing ID, or with 0 if it has no sender.
fn with_routing_id(message: Message) -> (u32, Message) {
    let routing_id = message
        .peer()
        .and_then(|peer| peer.routing_id[..].try_into().ok())
        .map_or(0, u32::from_be_bytes);
    (routing_id, message)
}

impl_single_frame_send!(ClientSocket ScatterSocket ChannelSocket);
impl_recv!(ClientSocket);
impl_recv!(GatherSocket);
impl_recv!(ChannelSocket);
impl_recv!(DishSocket);
impl_numeric_routing!(ServerSocket PeerSocket);

impl PeerSocket {
    /// Like `connect`, but returns the routing ID assigned to the peer at that endpoint.
    ///
    /// # Errors
    ///
    /// See `connect`.
    pub fn connect_peer(&self, endpoint: impl AsRef<str>) -> Result<u32, Error> {
        let routing_id = self.handle.core().next_numeric_id();
        self.handle
            .connect(endpoint.as_ref(), Some(routing_id.clone()))?;
        Ok(routing_id[..].try_into().map_or(0, u32::from_be_bytes))
    }
}

fn parse_group(name: impl AsRef<[u8]>) -> Result<Bytes, Error> {
    let name = name.as_ref();
    if is_valid_group(name) {
        Ok(Bytes::copy_from_slice(name))
    } else {
        Err(Error::InvalidGroup)
    }
}

impl RadioSocket {
    /// Sends a single-frame message to all members of a group. Never waits for a peer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidGroup`] or [`Error::Terminated`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message is not sent.
    pub async fn send(&self, to: impl AsRef<[u8]>, body: impl IntoFrame) -> Result<(), Error> {
        let message = Message::multipart([parse_group(to)?, body.into_frame()]);
        self.handle.send(message).await
    }

    /// Waits until at least `count` peers have joined `group`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the socket closes.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn wait_for_members(
        &self,
        group: impl AsRef<[u8]>,
        count: usize,
    ) -> Result<(), Error> {
        let group = group.as_ref();
        self.handle
            .wait_until(|core| core.subscriber_count(group) >= count)
            .await
    }
}

impl DishSocket {
    /// Joins a group. Its messages arrive as two frames, the group and the body. Joins are
    /// reference-counted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidGroup`] or [`Error::Terminated`].
    pub fn join(&self, name: impl AsRef<[u8]>) -> Result<(), Error> {
        let name = parse_group(name)?;
        let mut core = self.handle.core_if_open()?;
        core.subscribe(&name, false);
        Ok(())
    }

    /// Undoes one `join`. Returns `false` if the group was not joined.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidGroup`] for an invalid name.
    pub fn leave(&self, name: impl AsRef<[u8]>) -> Result<bool, Error> {
        let name = parse_group(name)?;
        Ok(self.handle.core().unsubscribe(&name, false))
    }
}
