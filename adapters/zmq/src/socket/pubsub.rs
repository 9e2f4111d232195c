//! The PUB, SUB, XPUB and XSUB sockets (29/PUBSUB).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Bytes;
use futures_core::Stream;
use tokio::time::Instant;

use super::halves::SendHalf;
use super::handle::into_message;
use super::macros::{impl_recv, impl_send, impl_split, socket};
use crate::core::{PeerKey, PeerSnapshot, Received};
use crate::engine::context::Context;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::options::SocketOptions;
use crate::zmtp::Frames;

socket! {
    /// A PUB socket: sends each message to all peers that subscribed to a prefix of its first
    /// frame. Messages for peers at their high-water mark are dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PubSocket, SubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// publisher.bind("inproc://news")?;
    /// publisher.send("dropped: no subscriber yet").await?;
    /// let sub = SubSocket::new(&context)?;
    /// sub.subscribe("")?;
    /// sub.connect("inproc://news")?;
    /// publisher.wait_for_subscribers("", 1).await?;
    /// publisher.send("delivered").await?;
    /// assert_eq!(sub.recv().await?.first(), "delivered");
    /// # Ok(())
    /// # }
    /// ```
    PubSocket, Pub
}
impl_send!(PubSocket);

socket! {
    /// A SUB socket: receives messages whose first frame starts with one of its subscriptions.
    ///
    /// If the publisher refuses a subscription and no other connection remains, `recv` returns
    /// [`Error::Refused`] with the publisher's reason.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PubSocket, SubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// let endpoint = publisher.bind("tcp://127.0.0.1:*")?;
    /// let sub = SubSocket::new(&context)?;
    /// sub.subscribe("ticks.")?;
    /// sub.connect(&endpoint)?;
    /// publisher.wait_for_subscribers("ticks.", 1).await?;
    /// publisher.send(["ticks.EUR", "1.07"]).await?;
    /// assert_eq!(sub.recv().await?[1], "1.07");
    /// # Ok(())
    /// # }
    /// ```
    SubSocket, Sub
}
impl_recv!(SubSocket);

socket! {
    /// An XPUB socket: a publisher that receives subscriptions as events and can admit or refuse
    /// them.
    ///
    /// Use [`with_admission`](Self::with_admission) to control who receives what. A socket from
    /// `new` behaves like libzmq's XPUB: subscriptions take effect immediately, and only the first
    /// subscriber to a prefix raises an event. That is the right choice for a [`crate::proxy()`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, SocketOptions, SubSocket, XPubEvent, XPubSocket};
    ///
    /// let context = Context::new();
    /// let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new())?;
    /// publisher.bind("inproc://feed")?;
    /// let sub = SubSocket::new(&context)?;
    /// sub.subscribe("public.")?;
    /// sub.connect("inproc://feed")?;
    /// if let XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
    ///     if prefix.starts_with(b"public.") {
    ///         publisher.admit(token, &prefix);
    ///     } else {
    ///         // Fails only if the peer has already disconnected.
    ///         publisher.refuse("not allowed").ok();
    ///     }
    /// }
    /// publisher.send("public.weather").await?;
    /// assert_eq!(sub.recv().await?.first(), "public.weather");
    /// # Ok(())
    /// # }
    /// ```
    XPubSocket, XPub
}
impl_send!(XPubSocket);

socket! {
    /// An XSUB socket: a subscriber that subscribes by sending `01 prefix` and unsubscribes by
    /// sending `00 prefix`. Other messages go to all publishers.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, PubSocket, XSubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// publisher.bind("inproc://upstream")?;
    /// let sub = XSubSocket::new(&context)?;
    /// sub.connect("inproc://upstream")?;
    /// sub.subscribe("A")?;
    /// publisher.wait_for_subscribers("A", 1).await?;
    /// publisher.send("A1").await?;
    /// assert_eq!(sub.recv().await?.first(), "A1");
    /// # Ok(())
    /// # }
    /// ```
    XSubSocket, XSub
}
impl_send!(XSubSocket);
impl_recv!(XSubSocket);
impl_split!(XSubSocket);

impl SubSocket {
    /// Subscribes to messages that start with `prefix`. Subscriptions are reference-counted.
    ///
    /// ```no_run
    /// # async fn f(socket: weida_zmq::SubSocket) -> Result<(), weida_zmq::Error> {
    /// socket.subscribe("ticks.")?; // Matches `ticks.EUR`.
    /// socket.subscribe("")?; // Matches every message.
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the socket is closed.
    pub fn subscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        let mut core = self.handle.core_if_open()?;
        core.subscribe(&Bytes::copy_from_slice(prefix.as_ref()), false);
        Ok(())
    }

    /// Undoes one `subscribe`. Returns `false` if `prefix` was not subscribed.
    ///
    /// ```no_run
    /// # async fn f(socket: weida_zmq::SubSocket) -> Result<(), weida_zmq::Error> {
    /// socket.subscribe("ticks.")?;
    /// assert!(socket.unsubscribe("ticks.")?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the socket is closed.
    pub fn unsubscribe(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let mut core = self.handle.core_if_open()?;
        Ok(core.unsubscribe(&Bytes::copy_from_slice(prefix.as_ref()), false))
    }
}

impl XSubSocket {
    /// Sends `01 prefix`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the socket is closed.
    pub fn subscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        let frames = Frames::subscription(true, prefix.as_ref());
        self.handle.shared.send(frames).map_err(|(error, _)| error)
    }

    /// Sends `00 prefix`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Terminated`] if the socket is closed.
    pub fn unsubscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        let frames = Frames::subscription(false, prefix.as_ref());
        self.handle.shared.send(frames).map_err(|(error, _)| error)
    }
}

macro_rules! impl_publisher {
    ($name:ident) => {
        impl $name {
            /// Waits until at least `count` peers are subscribed to exactly `prefix`.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// socket.wait_for_subscribers("ticks.", 1).await?;
            /// socket.send(["ticks.EUR", "1.07"]).await?;
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`Error::Refused`] or [`Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// This method is cancel safe.
            pub async fn wait_for_subscribers(
                &self,
                prefix: impl AsRef<[u8]>,
                count: usize,
            ) -> Result<(), Error> {
                let prefix = prefix.as_ref();
                self.handle
                    .wait_until(|core| core.subscriber_count(prefix) >= count)
                    .await
            }

            /// Returns the number of distinct subscribed prefixes (`ZMQ_TOPICS_COUNT`).
            #[must_use]
            pub fn topics_count(&self) -> usize {
                self.handle.core().topic_count()
            }
        }
    };
}

impl_publisher!(PubSocket);
impl_publisher!(XPubSocket);

/// Identifies the connection that raised an XPUB event. It is valid until that connection closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EventToken(PeerKey);

impl PeerSnapshot {
    /// Returns the token of this connection, for [`XPubSocket::revoke`] and
    /// [`XPubSocket::refuse_event`].
    #[must_use]
    pub const fn token(&self) -> EventToken {
        EventToken(self.key)
    }
}

/// An event received by an XPUB socket.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum XPubEvent {
    /// A peer subscribed.
    Subscribe {
        /// The subscribed prefix.
        prefix: Bytes,
        /// The subscriber.
        peer: Arc<PeerInfo>,
        /// Identifies the connection in calls to `admit`, `apply_event` and `refuse_event`.
        token: EventToken,
    },
    /// A peer cancelled a subscription, disconnected, or was refused.
    Unsubscribe {
        /// The cancelled prefix.
        prefix: Bytes,
        /// The subscriber.
        peer: Arc<PeerInfo>,
        /// Identifies the connection in calls to `revoke`.
        token: EventToken,
    },
    /// A peer sent a message that is not a subscription.
    Message(Message),
}

/// The result of refusing a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RefuseOutcome {
    /// The peer receives ERROR with the reason, and its connection is closed.
    Refused,
    /// The peer announced ZMTP 3.0, which has no ERROR after the handshake: it is closed without a
    /// reason.
    ClosedWithoutReason,
}

/// See [streams and sinks](crate#streams-and-sinks).
impl Stream for XPubSocket {
    type Item = Result<XPubEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let handle = &mut self.handle;
        let received = handle.poll.poll_next(&handle.shared, cx);
        received.map_ok(|received| self.to_event(received))
    }
}

impl XPubSocket {
    /// Creates a publisher that delivers nothing until the application admits the subscription.
    ///
    /// Every subscription of every peer raises [`XPubEvent::Subscribe`], even if the prefix repeats
    /// or overlaps an admitted one. Respond with [`admit`](Self::admit) or
    /// [`refuse`](Self::refuse). An admission covers one prefix on one connection, and ends when
    /// the peer unsubscribes or disconnects. Messages sent before the admission are not kept for
    /// the peer.
    ///
    /// A peer with more than `max_subscriptions` pending or admitted subscriptions is refused. The
    /// socket stops reading from a peer that has `recv_hwm` unread events. If you set
    /// `xpub_welcome_msg`, every peer receives it, admitted or not.
    ///
    /// # Errors
    ///
    /// As [`with_options`](Self::with_options). `invert_matching` is an [`Error::InvalidOption`],
    /// because it delivers to peers that have not subscribed.
    pub fn with_admission(context: &Context, mut options: SocketOptions) -> Result<Self, Error> {
        if options.invert_matching {
            return Err(Error::InvalidOption {
                option: "invert_matching",
                reason: "cannot be used with admission, because it delivers without a subscription",
            });
        }
        options.xpub_manual = true;
        let socket = Self::with_options(context, options)?;
        socket.handle.core().admission = true;
        Ok(socket)
    }

    /// Admits the subscription of a [`XPubEvent::Subscribe`] event, given its token and prefix.
    ///
    /// Returns `false` and does nothing if no such request is pending: the peer has unsubscribed,
    /// disconnected or been refused, or never requested this prefix. On a socket without
    /// [admission](Self::with_admission) or `xpub_manual`, no request is ever pending.
    ///
    /// ```no_run
    /// # async fn f(mut publisher: weida_zmq::XPubSocket) -> Result<(), weida_zmq::Error> {
    /// if let weida_zmq::XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
    ///     if prefix.starts_with(b"public.") {
    ///         publisher.admit(token, &prefix);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn admit(&mut self, token: EventToken, prefix: impl AsRef<[u8]>) -> bool {
        self.handle
            .core()
            .accept_subscription(token.0, prefix.as_ref())
    }

    /// Splits off a sending half for another task. The returned socket keeps receiving events. The
    /// socket closes when both are dropped.
    #[must_use]
    pub fn split(self) -> (SendHalf, Self) {
        let handle = self.handle.clone();
        (SendHalf { handle }, self)
    }

    /// Receives the next event.
    ///
    /// ```no_run
    /// # async fn f(mut publisher: weida_zmq::XPubSocket) -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::XPubEvent;
    ///
    /// match publisher.recv().await? {
    ///     XPubEvent::Subscribe { prefix, .. } => println!("subscribed to {prefix:?}"),
    ///     XPubEvent::Unsubscribe { prefix, .. } => println!("unsubscribed from {prefix:?}"),
    ///     _ => {}
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Again`] after `recv_timeout`, [`Error::Refused`] or [`Error::Terminated`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&mut self) -> Result<XPubEvent, Error> {
        let received = self.handle.recv().await?;
        Ok(self.to_event(received))
    }

    /// Receives the next event without waiting.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Again`] if no event is queued.
    pub fn try_recv(&mut self) -> Result<XPubEvent, Error> {
        let received = self.handle.try_recv()?;
        Ok(self.to_event(received))
    }

    /// Receives the next event in libzmq's form: `01 prefix`, `00 prefix`, or the message.
    ///
    /// # Errors
    ///
    /// See `recv`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv_raw(&mut self) -> Result<Message, Error> {
        let received = self.handle.recv().await?;
        if let Received::Subscribe { key, .. } = &received {
            self.handle.core().last_subscriber = Some(*key);
        }
        Ok(into_message(received))
    }

    fn to_event(&self, received: Received) -> XPubEvent {
        match received {
            Received::Message(message) => XPubEvent::Message(message),
            Received::Subscribe { prefix, peer, key } => {
                self.handle.core().last_subscriber = Some(key);
                XPubEvent::Subscribe {
                    prefix,
                    peer,
                    token: EventToken(key),
                }
            }
            Received::Unsubscribe { prefix, peer, key } => XPubEvent::Unsubscribe {
                prefix,
                peer,
                token: EventToken(key),
            },
        }
    }

    /// Manual mode: subscribes the peer of the last `Subscribe` event to `prefix`, which may differ
    /// from the requested one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoSubscriber`] if there was no such event or its peer has disconnected.
    pub fn subscribe(&mut self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        let token = self.last_token()?;
        self.apply_event(token, prefix)
    }

    /// Manual mode: subscribes the peer of an event to a prefix.
    ///
    /// # Errors
    ///
    /// As [`XPubSocket::subscribe`].
    pub fn apply_event(
        &mut self,
        token: EventToken,
        prefix: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        self.handle.core().apply_subscription(token.0, &prefix)
    }

    /// Takes back one prefix from a peer, however often it was admitted or applied. The peer stays
    /// connected, keeps its other prefixes, and is not told. Messages in its queue are still sent.
    ///
    /// Returns `false` if the peer did not have the prefix, or has disconnected. You can
    /// [`admit`](Self::admit) the prefix again for as long as the peer stays subscribed.
    ///
    /// ```no_run
    /// # fn f(mut publisher: weida_zmq::XPubSocket) {
    /// for peer in publisher.peers() {
    ///     if peer.info.user_id.as_deref() == Some("bob") {
    ///         publisher.revoke(peer.token(), "prices.");
    ///     }
    /// }
    /// # }
    /// ```
    pub fn revoke(&mut self, token: EventToken, prefix: impl AsRef<[u8]>) -> bool {
        let mut core = self.handle.core();
        core.remove_subscription(token.0, prefix.as_ref()) == Ok(true)
    }

    /// Refuses the peer of the last [`XPubEvent::Subscribe`] event and closes its connection.
    ///
    /// **This is access control only on a socket from [`with_admission`](Self::with_admission).**
    /// By default a subscription takes effect before you see its event, and a second subscriber to
    /// the same prefix raises no event at all, so it receives everything.
    ///
    /// The peer is sent `ERROR` with the reason (at most 255 bytes; anything but printable ASCII
    /// becomes `?`), and its queued messages are dropped. All of its subscriptions end and raise
    /// [`XPubEvent::Unsubscribe`], as if it had disconnected. Other peers are not affected. To deny
    /// only one prefix, do not admit it, or [`revoke`](Self::revoke) it.
    ///
    /// libzmq and the `zeromq` crate reconnect automatically. From the third refusal of a peer
    /// within 10 s, the close is delayed by 1 s, doubling up to 30 s. With `refuse_hold_down` the
    /// peer's next handshake is rejected, after which libzmq stops reconnecting.
    ///
    /// ```no_run
    /// # async fn f(context: weida_zmq::Context) -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{SocketOptions, XPubEvent, XPubSocket};
    ///
    /// let mut publisher = XPubSocket::with_admission(&context, SocketOptions::new())?;
    /// publisher.bind("tcp://*:5556")?;
    /// loop {
    ///     if let XPubEvent::Subscribe { prefix, token, .. } = publisher.recv().await? {
    ///         if prefix.starts_with(b"public.") {
    ///             publisher.admit(token, &prefix);
    ///         } else {
    ///             publisher.refuse("not allowed").ok();
    ///         }
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::NoSubscriber`] if there was no such event or its peer has disconnected. A peer can
    /// disconnect at any time, so a server should ignore this error.
    pub fn refuse(&mut self, reason: &str) -> Result<RefuseOutcome, Error> {
        let token = self.last_token()?;
        self.refuse_event(token, reason)
    }

    /// Like [`XPubSocket::refuse`], but for the peer of the given event.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoSubscriber`] if the peer has disconnected.
    pub fn refuse_event(
        &mut self,
        token: EventToken,
        reason: &str,
    ) -> Result<RefuseOutcome, Error> {
        let mut core = self.handle.core();
        Ok(
            if core.refuse_with_backoff(token.0, reason, Instant::now())? {
                RefuseOutcome::Refused
            } else {
                RefuseOutcome::ClosedWithoutReason
            },
        )
    }

    fn last_token(&self) -> Result<EventToken, Error> {
        let core = self.handle.core();
        core.last_subscriber
            .map(EventToken)
            .ok_or(Error::NoSubscriber)
    }
}
