//! The PUSH, PULL, DEALER, ROUTER and PAIR sockets (28/REQREP, 30/PIPELINE, 31/EXPAIR).

use super::macros::{impl_recv, impl_send, impl_split, socket};
use crate::error::Error;
use crate::message::IntoFrame;

socket! {
    /// A PUSH socket: sends messages round-robin, and waits while all peers are at their high-water
    /// mark.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PullSocket, PushSocket};
    ///
    /// let context = Context::new();
    /// let pull = PullSocket::new(&context)?;
    /// let endpoint = pull.bind("tcp://127.0.0.1:*")?;
    /// let push = PushSocket::new(&context)?;
    /// push.connect(&endpoint)?;
    /// push.send("work").await?;
    /// assert_eq!(pull.recv().await?.first(), "work");
    /// # Ok(())
    /// # }
    /// ```
    PushSocket, Push
}
impl_send!(PushSocket);

socket! {
    /// A PULL socket: receives messages fair-queued. It stops reading from a peer whose queue is
    /// full.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PullSocket, PushSocket, SocketOptions};
    ///
    /// let context = Context::new();
    /// let options = SocketOptions::new().recv_hwm(100);
    /// let pull = PullSocket::with_options(&context, options)?;
    /// pull.bind("inproc://jobs")?;
    /// for worker in ["ann", "bob"] {
    ///     let push = PushSocket::new(&context)?;
    ///     push.connect("inproc://jobs")?;
    ///     push.send(worker).await?;
    ///     // The dropped socket lingers until its message is sent.
    /// }
    /// let first = pull.recv().await?;
    /// let second = pull.recv().await?;
    /// assert_ne!(first, second);
    /// # Ok(())
    /// # }
    /// ```
    PullSocket, Pull
}
impl_recv!(PullSocket);

socket! {
    /// A DEALER socket: sends round-robin and receives fair-queued, in any order.
    ///
    /// Messages for a REP peer must start with an empty delimiter frame.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, DealerSocket, RepSocket};
    ///
    /// let context = Context::new();
    /// let mut rep = RepSocket::new(&context)?;
    /// rep.bind("inproc://service")?;
    /// let dealer = DealerSocket::new(&context)?;
    /// dealer.connect("inproc://service")?;
    /// for request in ["1", "2"] {
    ///     dealer.send(["", request]).await?;
    /// }
    /// for _ in 0..2 {
    ///     let request = rep.recv().await?;
    ///     rep.send(request).await?;
    /// }
    /// assert_eq!(dealer.recv().await?.frames(), ["", "1"]);
    /// assert_eq!(dealer.recv().await?.frames(), ["", "2"]);
    /// # Ok(())
    /// # }
    /// ```
    DealerSocket, Dealer
}
impl_send!(DealerSocket);
impl_recv!(DealerSocket);
impl_split!(DealerSocket);

socket! {
    /// A ROUTER socket: prepends the sender's routing ID to each received message, and sends each
    /// message to the peer named by its first frame.
    ///
    /// By default, `send` never waits and drops unroutable messages. With `router_mandatory`, it
    /// returns [`Error::HostUnreachable`] instead.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, DealerSocket, RouterSocket, SocketOptions};
    ///
    /// let context = Context::new();
    /// let router = RouterSocket::new(&context)?;
    /// let endpoint = router.bind("tcp://127.0.0.1:*")?;
    /// let options = SocketOptions::new().routing_id("ann");
    /// let dealer = DealerSocket::with_options(&context, options)?;
    /// dealer.connect(&endpoint)?;
    /// dealer.send("hello").await?;
    /// assert_eq!(router.recv().await?.frames(), ["ann", "hello"]);
    /// router.send(["ann", "welcome"]).await?;
    /// assert_eq!(dealer.recv().await?.first(), "welcome");
    /// # Ok(())
    /// # }
    /// ```
    RouterSocket, Router
}
impl_send!(RouterSocket);
impl_recv!(RouterSocket);
impl_split!(RouterSocket);

impl RouterSocket {
    /// Like `connect`, but assigns `routing_id` to the peer at that endpoint
    /// (`ZMQ_CONNECT_ROUTING_ID`).
    ///
    /// # Errors
    ///
    /// Also returns [`Error::InvalidOption`] if the ID is in use or is not 1 to 255 bytes long.
    pub fn connect_as(
        &self,
        endpoint: impl AsRef<str>,
        routing_id: impl IntoFrame,
    ) -> Result<(), Error> {
        let routing_id = routing_id.into_frame();
        if routing_id.is_empty() || routing_id.len() > 255 {
            return Err(Error::InvalidOption {
                option: "connect_routing_id",
                reason: "must be 1 to 255 bytes long",
            });
        }
        self.handle.connect(endpoint.as_ref(), Some(routing_id))
    }
}

socket! {
    /// A PAIR socket: exchanges messages with exactly one peer. Further connections are closed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PairSocket};
    ///
    /// let context = Context::new();
    /// let here = PairSocket::new(&context)?;
    /// here.bind("inproc://pair")?;
    /// let there = PairSocket::new(&context)?;
    /// there.connect("inproc://pair")?;
    /// there.send("ready").await?;
    /// assert_eq!(here.recv().await?.first(), "ready");
    /// here.send("go").await?;
    /// assert_eq!(there.recv().await?.first(), "go");
    /// # Ok(())
    /// # }
    /// ```
    PairSocket, Pair
}
impl_send!(PairSocket);
impl_recv!(PairSocket);
impl_split!(PairSocket);
