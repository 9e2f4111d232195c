//! PUB, SUB, XPUB and XSUB. [zmq 6, 14]

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::halves::SendHalf;
use super::handle::{Handle, message};
use super::macros::{receives, sends, socket, splits};
use crate::context::{Context, lock};
use crate::core::{PeerKey, Received};
use crate::error::{Error, RefuseError};
use crate::message::{Message, PeerInfo};
use crate::options::SocketOptions;
use crate::zmtp::SocketType;

socket! {
    /// Sends every message to all peers whose subscription is a prefix of its first frame; drops for full ones.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, PubSocket, SubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// publisher.bind("inproc://news")?;
    /// publisher.send("before anybody listens: gone").await?;
    /// let sub = SubSocket::new(&context)?;
    /// sub.subscribe("")?;
    /// sub.connect("inproc://news")?;
    /// publisher.wait_for_subscribers(b"", 1).await?;
    /// publisher.send("heard").await?;
    /// assert_eq!(sub.recv().await?.first(), "heard");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    PubSocket, Pub
}
sends!(PubSocket);

socket! {
    /// Receives messages whose first frame starts with one of its subscriptions.
    ///
    /// If the publisher refuses a subscription and no other connection remains, `recv` returns
    /// [`Error::Refused`] with the publisher's reason.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, Message, PubSocket, SubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// let endpoint = publisher.bind("tcp://127.0.0.1:*")?;
    /// let sub = SubSocket::new(&context)?;
    /// sub.subscribe("ticks.")?;
    /// sub.connect(&endpoint)?;
    /// publisher.wait_for_subscribers(b"ticks.", 1).await?;
    /// publisher.send(Message::multipart(["ticks.EUR", "1.07"])).await?;
    /// assert_eq!(sub.recv().await?.frames()[1], "1.07");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    SubSocket, Sub
}
receives!(SubSocket);

socket! {
    /// A publisher that receives subscriptions as events and can admit or refuse them.
    ///
    /// Use [`with_admission`](Self::with_admission) to control who receives what. A socket from
    /// `new` behaves like libzmq's XPUB: subscriptions take effect immediately, and only the first
    /// subscriber to a prefix raises an event. That is the right choice for a [`crate::proxy()`].
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, SocketOptions, SubSocket, XPubEvent, XPubSocket};
    ///
    /// let context = Context::new();
    /// let mut publisher = XPubSocket::with_admission(&context, SocketOptions::default())?;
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
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    XPubSocket, XPub
}
sends!(XPubSocket);

socket! {
    /// A subscriber whose subscriptions are messages: `01 prefix` and `00 prefix`; others go to all publishers.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
    /// use weida_zmq::{Context, PubSocket, XSubSocket};
    ///
    /// let context = Context::new();
    /// let publisher = PubSocket::new(&context)?;
    /// publisher.bind("inproc://upstream")?;
    /// let sub = XSubSocket::new(&context)?;
    /// sub.connect("inproc://upstream")?;
    /// sub.subscribe("A").await?;
    /// publisher.wait_for_subscribers(b"A", 1).await?;
    /// publisher.send("A1").await?;
    /// assert_eq!(sub.recv().await?.first(), "A1");
    /// # Ok::<(), weida_zmq::Error>(())
    /// # }).unwrap();
    /// ```
    XSubSocket, XSub
}
receives!(XSubSocket);
splits!(XSubSocket);

impl SubSocket {
    /// Wants messages that start with this; subscriptions of one prefix are counted.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`].
    pub fn subscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        let mut core = lock(&self.handle.shared.core);
        if core.terminated {
            return Err(Error::Terminated);
        }
        core.want(&Bytes::copy_from_slice(prefix.as_ref()), false);
        Ok(())
    }

    /// Takes one subscription back; `false` when there was none.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`].
    pub fn unsubscribe(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let mut core = lock(&self.handle.shared.core);
        if core.terminated {
            return Err(Error::Terminated);
        }
        Ok(core.unwant(&Bytes::copy_from_slice(prefix.as_ref()), false))
    }
}

impl XSubSocket {
    /// Sends `01 prefix`, `00 prefix`, or a message to all publishers; never waits.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`].
    ///
    /// # Cancel safety
    ///
    /// The message was sent whole or not at all.
    pub async fn send(&self, message: impl Into<Message>) -> Result<(), Error> {
        forward(&self.handle, message.into()).await
    }

    /// Sends `01 prefix`.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`].
    pub async fn subscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        self.send(classic(1, prefix.as_ref())).await
    }

    /// Sends `00 prefix`.
    ///
    /// # Errors
    ///
    /// [`Error::Terminated`].
    pub async fn unsubscribe(&self, prefix: impl AsRef<[u8]>) -> Result<(), Error> {
        self.send(classic(0, prefix.as_ref())).await
    }
}

/// Sends a message; what an XSUB is given as `01 prefix` or `00 prefix` changes its subscriptions.
pub(crate) async fn forward(handle: &Handle, message: Message) -> Result<(), Error> {
    if handle.shared.kind == SocketType::XSub
        && let [frame] = message.frames()
        && let Some((&on @ (0 | 1), _)) = frame.split_first()
    {
        let prefix = Bytes::copy_from_slice(&frame[1..]);
        let mut core = lock(&handle.shared.core);
        if core.terminated {
            return Err(Error::Terminated);
        }
        if on == 1 {
            core.want(&prefix, true);
        } else {
            let each = core.options.xsub_verbose_unsubscribe;
            core.unwant(&prefix, each);
        }
        return Ok(());
    }
    handle.send(message).await
}

fn classic(on: u8, prefix: &[u8]) -> Vec<u8> {
    [&[on][..], prefix].concat()
}

macro_rules! publishes {
    ($name:ident) => {
        impl $name {
            /// Waits until this many peers are subscribed to exactly this prefix.
            ///
            /// # Errors
            ///
            /// [`Error::Refused`] and [`Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// Only the wait ends when the future is dropped.
            pub async fn wait_for_subscribers(
                &self,
                prefix: &[u8],
                count: usize,
            ) -> Result<(), Error> {
                self.handle
                    .when(|core| core.subscribers(prefix) >= count)
                    .await
            }

            /// Distinct prefixes that somebody is subscribed to.
            #[must_use]
            pub fn topics_count(&self) -> usize {
                lock(&self.handle.shared.core).topics()
            }
        }
    };
}

publishes!(PubSocket);
publishes!(XPubSocket);

/// Names the peer of one XPUB event; good as long as that very connection lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EventToken(PeerKey);

/// What XPUB receives.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum XPubEvent {
    /// A peer subscribed.
    Subscribe {
        /// To this.
        prefix: Bytes,
        /// Who.
        peer: Arc<PeerInfo>,
        /// For `admit`, `apply_event` and `refuse_event`.
        token: EventToken,
    },
    /// A peer cancelled a subscription, disconnected, or was refused.
    Unsubscribe {
        /// This one.
        prefix: Bytes,
        /// Who.
        peer: Arc<PeerInfo>,
        /// For `unapply_event`.
        token: EventToken,
    },
    /// A peer sent a message of its own.
    Message(Message),
}

/// What became of a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RefuseOutcome {
    /// The peer is told the reason, then closed.
    Refused,
    /// The peer announced ZMTP 3.0, which has no ERROR after the handshake: it is closed without a reason.
    ClosedWithoutReason,
}

impl XPubSocket {
    /// Creates a publisher that delivers nothing until the application admits the subscription.
    ///
    /// Every subscription of every peer raises [`XPubEvent::Subscribe`], even if the prefix repeats
    /// or overlaps an admitted one. Answer it with [`admit`](Self::admit) or
    /// [`refuse`](Self::refuse). An admission covers one prefix on one connection, and ends when the
    /// peer unsubscribes or disconnects. Messages sent before the admission are not kept for the peer.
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
                fact: "cannot be used with admission, because it delivers without a subscription",
            });
        }
        options.xpub_manual = true;
        let socket = Self::with_options(context, options)?;
        lock(&socket.handle.shared.core).admission = true;
        Ok(socket)
    }

    /// Admits the subscription of a [`XPubEvent::Subscribe`] event, given its token and prefix.
    ///
    /// Returns `false` and does nothing if no such request is open: the peer has unsubscribed,
    /// disconnected or been refused, or never asked for this prefix. On a socket without
    /// [admission](Self::with_admission) or `xpub_manual`, no request is ever open.
    pub fn admit(&mut self, token: EventToken, prefix: impl AsRef<[u8]>) -> bool {
        lock(&self.handle.shared.core).admit(token.0, prefix.as_ref())
    }

    /// A half that sends, for another task, and this socket, which goes on receiving and refusing. It closes when both
    /// are dropped.
    #[must_use]
    pub fn split(self) -> (SendHalf, Self) {
        (SendHalf(self.handle.share()), self)
    }

    /// Takes the next event.
    ///
    /// # Errors
    ///
    /// [`Error::Again`] after `recv_timeout`, [`Error::Refused`] and [`Error::Terminated`].
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when the future is dropped.
    pub async fn recv(&mut self) -> Result<XPubEvent, Error> {
        let received = self.handle.recv().await?;
        Ok(self.event(received))
    }

    /// Takes the next event if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Again`] when there is none.
    pub fn try_recv(&mut self) -> Result<XPubEvent, Error> {
        let received = self.handle.try_recv()?;
        Ok(self.event(received))
    }

    /// Takes the next event in its classic form: `01 prefix`, `00 prefix`, or the message.
    ///
    /// # Errors
    ///
    /// As `recv`.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when the future is dropped.
    pub async fn recv_raw(&mut self) -> Result<Message, Error> {
        let received = self.handle.recv().await?;
        if let Received::Subscribe { key, .. } = &received {
            lock(&self.handle.shared.core).note_event(*key);
        }
        Ok(message(received))
    }

    fn event(&self, received: Received) -> XPubEvent {
        match received {
            Received::Message(message) => XPubEvent::Message(message),
            Received::Subscribe { prefix, peer, key } => {
                lock(&self.handle.shared.core).note_event(key);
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

    /// Manual mode: subscribes the peer of the last Subscribe event to a prefix, which may differ from the one asked for.
    ///
    /// # Errors
    ///
    /// [`RefuseError::NoPeer`] when there was no such event or its peer has gone; nobody else is touched.
    pub fn subscribe(&mut self, prefix: impl AsRef<[u8]>) -> Result<(), RefuseError> {
        let token = self.last()?;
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
    ) -> Result<(), RefuseError> {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        lock(&self.handle.shared.core).apply(token.0, &prefix)
    }

    /// Manual mode: takes a subscription of the peer of an event back; `false` when there was none.
    ///
    /// # Errors
    ///
    /// As [`XPubSocket::subscribe`].
    pub fn unapply_event(
        &mut self,
        token: EventToken,
        prefix: impl AsRef<[u8]>,
    ) -> Result<bool, RefuseError> {
        lock(&self.handle.shared.core).unapply(token.0, prefix.as_ref())
    }

    /// Refuses the peer of the last [`XPubEvent::Subscribe`] event and closes its connection.
    ///
    /// **This is access control only on a socket from [`with_admission`](Self::with_admission).**
    /// By default a subscription takes effect before you see its event, and a second subscriber to
    /// the same prefix raises no event at all, so it receives everything.
    ///
    /// The peer is sent `ERROR` with the reason (at most 255 bytes; anything but printable ASCII
    /// becomes `?`), and its queued messages are dropped. All of its subscriptions end and raise
    /// [`XPubEvent::Unsubscribe`], as if it had disconnected. Other peers are not affected.
    ///
    /// libzmq and the `zeromq` crate reconnect automatically. From the third refusal of a peer within
    /// 10 s, the close is delayed by 1 s, doubling up to 30 s. With `refuse_hold_down` the peer's next
    /// handshake is rejected, after which libzmq stops reconnecting.
    ///
    /// # Errors
    ///
    /// [`RefuseError::NoPeer`] if there was no such event or its peer has disconnected. A peer can
    /// disconnect at any time, so a server should ignore this error.
    pub fn refuse(&mut self, reason: &str) -> Result<RefuseOutcome, RefuseError> {
        let token = self.last()?;
        self.refuse_event(token, reason)
    }

    /// As [`XPubSocket::refuse`], for the peer of a given event.
    ///
    /// # Errors
    ///
    /// [`RefuseError::NoPeer`] when its peer has gone.
    pub fn refuse_event(
        &mut self,
        token: EventToken,
        reason: &str,
    ) -> Result<RefuseOutcome, RefuseError> {
        let mut core = lock(&self.handle.shared.core);
        Ok(if core.refuse_slower(token.0, reason, Instant::now())? {
            RefuseOutcome::Refused
        } else {
            RefuseOutcome::ClosedWithoutReason
        })
    }

    fn last(&self) -> Result<EventToken, RefuseError> {
        let core = lock(&self.handle.shared.core);
        core.last_event().map(EventToken).ok_or(RefuseError::NoPeer)
    }
}
