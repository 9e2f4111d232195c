//! REQ and REP: lock step. [zmq 7]

use super::handle::message;
use super::macros::socket;
use crate::error::{Error, TrySendError};
use crate::message::Message;

socket! {
    /// Sends a request, receives its reply, and so on.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, RepSocket, ReqSocket};
    ///
    /// let context = Context::new();
    /// let mut rep = RepSocket::new(&context)?;
    /// let endpoint = rep.bind("tcp://127.0.0.1:*")?;
    /// let mut req = ReqSocket::new(&context)?;
    /// req.connect(&endpoint)?;
    /// req.send("ping").await?;
    /// assert_eq!(rep.recv().await?.first(), "ping");
    /// rep.send("pong").await?;
    /// assert_eq!(req.recv().await?.first(), "pong");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    ReqSocket, Req
}

socket! {
    /// Receives a request, sends its reply, and so on. Replies never wait: one for a peer that left is counted and
    /// dropped.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, RepSocket, ReqSocket};
    ///
    /// let context = Context::new();
    /// let mut rep = RepSocket::new(&context)?;
    /// rep.bind("inproc://square")?;
    /// let mut req = ReqSocket::new(&context)?;
    /// req.connect("inproc://square")?;
    /// req.send("12").await?;
    /// let question = rep.recv().await?;
    /// let number: u32 = std::str::from_utf8(question.first()).unwrap().parse().unwrap();
    /// rep.send((number * number).to_string()).await?;
    /// assert_eq!(req.recv().await?.first(), "144");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    RepSocket, Rep
}

macro_rules! lock_step {
    ($name:ident) => {
        impl $name {
            /// Queues a message.
            ///
            /// # Errors
            ///
            /// [`Error::State`] when it is not the turn of sending, [`Error::Again`] after `send_timeout`,
            /// and [`Error::Refused`].
            ///
            /// # Cancel safety
            ///
            /// Dropped before it resolved, the message was queued whole or not at all.
            pub async fn send(&mut self, message: impl Into<Message>) -> Result<(), Error> {
                self.handle.send(message.into()).await
            }

            /// Queues a message if that is possible now.
            ///
            /// # Errors
            ///
            /// The message comes back with the reason.
            pub fn try_send(&mut self, message: impl Into<Message>) -> Result<(), TrySendError> {
                self.handle.try_send(message.into())
            }

            /// Takes the next message.
            ///
            /// # Errors
            ///
            /// [`Error::State`] when it is not the turn of receiving, [`Error::Again`] after `recv_timeout`, and for REQ
            /// [`Error::PeerLost`] with `req_fail_on_disconnect`. Also [`Error::Refused`].
            ///
            /// # Cancel safety
            ///
            /// Nothing is lost and no state changes when the future is dropped.
            pub async fn recv(&mut self) -> Result<Message, Error> {
                self.handle.recv().await.map(message)
            }

            /// Takes the next message if there is one.
            ///
            /// # Errors
            ///
            /// [`Error::Again`] when there is none, [`Error::State`] as `recv`.
            pub fn try_recv(&mut self) -> Result<Message, Error> {
                self.handle.try_recv().map(message)
            }
        }
    };
}

lock_step!(ReqSocket);
lock_step!(RepSocket);
