//! The REQ and REP sockets, which strictly alternate between sending and receiving (28/REQREP).

use super::handle::into_message;
use super::macros::socket;
use super::traits::{impl_recv_traits, impl_send_traits};
use crate::error::Error;
use crate::message::Message;
use crate::message::TrySendError;

socket! {
    /// A REQ socket: alternates between sending a request and receiving its reply.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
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
    /// # Ok(())
    /// # }
    /// ```
    ReqSocket, Req
}

socket! {
    /// A REP socket: alternates between receiving a request and sending its reply.
    ///
    /// Sending never waits. A reply for a disconnected peer is counted and dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, RepSocket, ReqSocket};
    ///
    /// let context = Context::new();
    /// let mut rep = RepSocket::new(&context)?;
    /// rep.bind("inproc://square")?;
    /// let mut req = ReqSocket::new(&context)?;
    /// req.connect("inproc://square")?;
    /// req.send("12").await?;
    /// let request = rep.recv().await?;
    /// let number: u32 = request.text(0)?.parse().unwrap();
    /// rep.send((number * number).to_string()).await?;
    /// assert_eq!(req.recv().await?.first(), "144");
    /// # Ok(())
    /// # }
    /// ```
    RepSocket, Rep
}

macro_rules! impl_lock_step {
    ($name:ident) => {
        impl $name {
            /// Queues a message.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# mut socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// socket.send("hello").await?;
            /// let message = socket.recv().await?; // Required before the next `send`.
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`Error::State`] if the socket must receive next, [`Error::Again`] after
            /// `send_timeout`, or [`Error::Refused`].
            ///
            /// # Cancel safety
            ///
            /// If the future is dropped, the message is not queued.
            pub fn send(
                &mut self,
                message: impl Into<Message>,
            ) -> impl Future<Output = Result<(), Error>> + Send {
                self.handle.send(message.into())
            }

            /// Queues a message without waiting.
            ///
            /// # Errors
            ///
            /// Returns the message and the reason if it cannot be queued.
            pub fn try_send(&mut self, message: impl Into<Message>) -> Result<(), TrySendError> {
                self.handle.try_send(message.into())
            }

            /// Receives the next message.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# mut socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// let message = socket.recv().await?;
            /// println!("{}", message.text(0)?);
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`Error::State`] if the socket must send next, [`Error::Again`] after
            /// `recv_timeout`, or [`Error::Refused`]. With `req_fail_on_disconnect`, REQ also
            /// returns [`Error::PeerLost`].
            ///
            /// # Cancel safety
            ///
            /// This method is cancel safe.
            pub async fn recv(&mut self) -> Result<Message, Error> {
                self.handle.recv().await.map(into_message)
            }

            /// Receives the next message without waiting.
            ///
            /// # Errors
            ///
            /// Returns [`Error::Again`] if no message is queued. Otherwise like `recv`.
            pub fn try_recv(&mut self) -> Result<Message, Error> {
                self.handle.try_recv().map(into_message)
            }
        }

        impl_send_traits!($name);
        impl_recv_traits!($name);
    };
}

impl_lock_step!(ReqSocket);
impl_lock_step!(RepSocket);
