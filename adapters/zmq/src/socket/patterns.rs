//! PUSH, PULL, DEALER, ROUTER and PAIR. [zmq 5, 7]

use bytes::Bytes;

use super::macros::{receives, sends, socket, splits};
use crate::error::Error;

socket! {
    /// Hands messages to its peers in turn; waits while none has room.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, PullSocket, PushSocket};
    ///
    /// let context = Context::new();
    /// let pull = PullSocket::new(&context)?;
    /// let endpoint = pull.bind("tcp://127.0.0.1:*")?;
    /// let push = PushSocket::new(&context)?;
    /// push.connect(&endpoint)?;
    /// push.send("work").await?;
    /// assert_eq!(pull.recv().await?.first(), "work");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    PushSocket, Push
}
sends!(PushSocket);

socket! {
    /// Takes messages from its peers in turn; a full queue stops reading its connection.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, PullSocket, PushSocket, SocketOptions};
    ///
    /// let context = Context::new();
    /// let mut options = SocketOptions::default();
    /// options.recv_hwm = 100; // whoever is ahead by more has to wait
    /// let pull = PullSocket::with_options(&context, options)?;
    /// pull.bind("inproc://jobs")?;
    /// for worker in ["ann", "bob"] {
    ///     let push = PushSocket::new(&context)?;
    ///     push.connect("inproc://jobs")?;
    ///     push.send(worker).await?;
    ///     // The socket goes when what it has is sent.
    /// }
    /// let (first, second) = (pull.recv().await?, pull.recv().await?);
    /// assert_ne!(first, second);
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    PullSocket, Pull
}
receives!(PullSocket);

socket! {
    /// Sends to its peers in turn and receives from all, without lock step.
    ///
    /// To talk to REP, the application puts an empty frame before the body.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, DealerSocket, Message, RepSocket};
    ///
    /// let context = Context::new();
    /// let mut rep = RepSocket::new(&context)?;
    /// rep.bind("inproc://service")?;
    /// let dealer = DealerSocket::new(&context)?;
    /// dealer.connect("inproc://service")?;
    /// for question in ["1", "2"] {
    ///     dealer.send(Message::multipart(["", question])).await?;
    /// }
    /// for _ in 0..2 {
    ///     let question = rep.recv().await?;
    ///     rep.send(question).await?;
    /// }
    /// assert_eq!(dealer.recv().await?.frames(), ["", "1"]);
    /// assert_eq!(dealer.recv().await?.frames(), ["", "2"]);
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    DealerSocket, Dealer
}
sends!(DealerSocket);
receives!(DealerSocket);
splits!(DealerSocket);

socket! {
    /// Receives with the routing id of the sender as first frame, and sends to the id in the first frame.
    ///
    /// `send` adds [`Error::HostUnreachable`] with `router_mandatory`; without it messages for nobody are counted and
    /// dropped, and nothing ever waits.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, DealerSocket, Message, RouterSocket, SocketOptions};
    ///
    /// let context = Context::new();
    /// let router = RouterSocket::new(&context)?;
    /// let endpoint = router.bind("tcp://127.0.0.1:*")?;
    /// let mut options = SocketOptions::default();
    /// options.routing_id = Some("ann".into());
    /// let dealer = DealerSocket::with_options(&context, options)?;
    /// dealer.connect(&endpoint)?;
    /// dealer.send("hello").await?;
    /// assert_eq!(router.recv().await?.frames(), ["ann", "hello"]);
    /// router.send(Message::multipart(["ann", "welcome"])).await?;
    /// assert_eq!(dealer.recv().await?.first(), "welcome");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    RouterSocket, Router
}
sends!(RouterSocket);
receives!(RouterSocket);
splits!(RouterSocket);

impl RouterSocket {
    /// As `connect`, and addresses whoever answers there by this routing id.
    ///
    /// # Errors
    ///
    /// Also [`Error::InvalidOption`] when the id is in use or not 1 to 255 octets.
    pub fn connect_as(
        &self,
        endpoint: impl AsRef<str>,
        routing_id: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let routing_id = routing_id.into();
        if routing_id.is_empty() || routing_id.len() > 255 {
            return Err(Error::InvalidOption {
                option: "connect_routing_id",
                fact: "must be 1 to 255 bytes long",
            });
        }
        self.handle.connect(endpoint.as_ref(), Some(routing_id))
    }
}

socket! {
    /// Talks to exactly one peer; a second one is closed.
    ///
    /// A connection that was lost is not dialled again, unlike with libzmq: who comes next knows nothing of the conversation.
    /// `reconnect_stop_after_disconnect = Some(false)` dials. [zmq 5]
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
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
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    PairSocket, Pair
}
sends!(PairSocket);
receives!(PairSocket);
splits!(PairSocket);
