//! Macros that generate the methods shared by several socket types.

/// Defines a socket type with the methods that all sockets have.
macro_rules! socket {
    ($(#[$doc:meta])* $name:ident, $kind:ident) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $name {
            pub(crate) handle: $crate::socket::handle::SocketHandle,
        }

        impl $name {
            /// Creates a socket with default options.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::TooManySockets`] or [`crate::Error::Terminated`].
            pub fn new(context: &$crate::Context) -> Result<Self, $crate::Error> {
                Self::with_options(context, $crate::SocketOptions::default())
            }

            /// Creates a socket with the given options.
            ///
            /// # Errors
            ///
            /// Like `new`, and returns [`crate::Error::InvalidOption`] if the options are invalid.
            pub fn with_options(
                context: &$crate::Context,
                options: $crate::SocketOptions,
            ) -> Result<Self, $crate::Error> {
                let kind = $crate::zmtp::SocketType::$kind;
                let handle = $crate::socket::handle::SocketHandle::new(context, kind, options)?;
                Ok(Self { handle })
            }

            /// Binds to an endpoint and accepts connections. Returns the endpoint with wildcards
            /// resolved.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// // The system chooses the port.
            /// let endpoint = socket.bind("tcp://127.0.0.1:*")?;
            /// println!("listening on {}", endpoint.as_str());
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::AddrInUse`], [`crate::Error::AddrNotAvailable`],
            /// [`crate::Error::AccessDenied`], [`crate::Error::InvalidEndpoint`] or
            /// [`crate::Error::ProtocolNotSupported`]. Returns [`crate::Error::InvalidOption`] if
            /// the security mechanism needs a ZAP handler and none is set.
            pub fn bind(
                &self,
                endpoint: impl AsRef<str>,
            ) -> Result<$crate::BoundEndpoint, $crate::Error> {
                self.handle.bind(endpoint.as_ref())
            }

            /// Accepts connections on an already bound TCP listener, and returns its endpoint.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::Terminated`], an I/O error, or
            /// [`crate::Error::InvalidOption`] like `bind`.
            pub fn bind_listener(
                &self,
                listener: std::net::TcpListener,
            ) -> Result<$crate::BoundEndpoint, $crate::Error> {
                self.handle.bind_listener(listener)
            }

            /// Connects to an endpoint in the background, and reconnects when the connection is
            /// lost.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// socket.connect("tcp://127.0.0.1:5555")?;
            /// socket.wait_for_peers(1).await?; // Optional.
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::InvalidEndpoint`] or [`crate::Error::ProtocolNotSupported`].
            /// An unreachable endpoint is not an error; use `endpoints` or `monitor` to observe it.
            pub fn connect(&self, endpoint: impl AsRef<str>) -> Result<(), $crate::Error> {
                self.handle.connect(endpoint.as_ref(), None)
            }

            /// Stops accepting connections on an endpoint. Existing ones send their queued messages
            /// and close, unless `unbind_closes_peers` is false.
            ///
            /// The listener closes in the background. To bind the address again, first wait with
            /// `socket.unbind(endpoint)?.await`.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::NoSuchEndpoint`] if the socket is not bound to it.
            pub fn unbind(
                &self,
                endpoint: impl AsRef<str>,
            ) -> Result<$crate::Unbinding, $crate::Error> {
                self.handle.unbind(endpoint.as_ref())
            }

            /// Disconnects from an endpoint. Queued messages are sent for up to `linger`, and
            /// received messages stay readable.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::NoSuchEndpoint`] if the socket is not connected to it.
            pub fn disconnect(&self, endpoint: impl AsRef<str>) -> Result<(), $crate::Error> {
                self.handle.disconnect(endpoint.as_ref())
            }

            /// Returns the endpoint that was bound or connected last.
            #[must_use]
            pub fn last_endpoint(&self) -> Option<String> {
                self.handle.last_endpoint()
            }

            /// Returns all endpoints and their states.
            #[must_use]
            pub fn endpoints(&self) -> Vec<$crate::EndpointStatus> {
                self.handle.endpoints()
            }

            /// Returns all connected peers.
            #[must_use]
            pub fn peers(&self) -> Vec<$crate::PeerSnapshot> {
                self.handle.peers()
            }

            /// Returns the socket's counters.
            #[must_use]
            pub fn counters(&self) -> $crate::Counters {
                self.handle.counters()
            }

            /// Returns a stream of the socket's events of the given kinds. It buffers 1024 events.
            #[must_use]
            pub fn monitor(&self, kinds: $crate::EventKind) -> $crate::MonitorStream {
                self.handle.monitor(kinds)
            }

            /// Sends events to a PAIR socket that connects to an `inproc` endpoint, like
            /// `zmq_socket_monitor`.
            ///
            /// Each event has two frames: a native-endian 16-bit event number and 32-bit value,
            /// then the endpoint. Events that libzmq does not have are not sent. Events are
            /// buffered as in `monitor`.
            ///
            /// # Errors
            ///
            /// See `bind`.
            pub fn monitor_socket(
                &self,
                endpoint: impl AsRef<str>,
                kinds: $crate::EventKind,
            ) -> Result<(), $crate::Error> {
                $crate::socket::handle::internal::serve_monitor(&self.handle, endpoint.as_ref(), kinds)
            }

            /// Changes an option of the open socket.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::InvalidOption`] if the socket type does not support the
            /// option.
            pub fn set_option(&self, option: $crate::LiveOption) -> Result<(), $crate::Error> {
                self.handle.set_option(option)
            }

            /// Waits until at least `count` peers are connected.
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::Refused`] or [`crate::Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// This method is cancel safe.
            pub async fn wait_for_peers(&self, count: usize) -> Result<(), $crate::Error> {
                self.handle.wait_until(|core| core.connected() >= count).await
            }

            /// Closes the socket, and waits until its queued messages are sent or its `linger` has
            /// expired. The report tells you whether any were lost.
            ///
            /// Dropping the socket does the same in the background.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// let report = socket.close().await;
            /// if report.discarded > 0 {
            ///     eprintln!("{} messages were not sent", report.discarded);
            /// }
            /// # Ok(()) }
            /// ```
            ///
            /// # Cancel safety
            ///
            /// If the future is dropped, the socket keeps closing in the background.
            pub async fn close(self) -> $crate::CloseReport {
                let linger = self.handle.shared.linger();
                self.handle.close(linger).await
            }

            /// Like `close`, but waits for up to `linger` instead of the socket's option.
            /// `Duration::MAX` waits indefinitely.
            pub async fn close_within(self, linger: std::time::Duration) -> $crate::CloseReport {
                self.handle.close(linger).await
            }
        }
    };
}

/// Implements `send` and `try_send` with a `&self` receiver, and the sending traits.
macro_rules! impl_send {
    ($name:ident) => {
        impl $name {
            /// Queues a message. Depending on the socket type, waits at the high-water mark or
            /// drops the message.
            ///
            /// A string or byte string is sent as one frame, and an array, tuple or vector of them
            /// as several. See [`crate::Message`].
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// socket.send(["sensor-7", "21.5"]).await?; // One message of two frames.
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::Again`] after `send_timeout`, [`crate::Error::Refused`] or
            /// [`crate::Error::Terminated`]. The socket type may document further errors.
            ///
            /// # Cancel safety
            ///
            /// If the future is dropped, the message is not queued.
            // Not an `async fn`, which would add another move of the message.
            pub fn send(
                &self,
                message: impl Into<$crate::Message>,
            ) -> impl Future<Output = Result<(), $crate::Error>> + Send {
                self.handle.send(message.into())
            }

            /// Queues a message without waiting.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// if let Err(error) = socket.try_send(["sensor-7", "21.5"]) {
            ///     eprintln!("cannot send {:?}: {}", error.message, error.reason);
            /// }
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns the message and the reason if it cannot be queued.
            pub fn try_send(
                &self,
                message: impl Into<$crate::Message>,
            ) -> Result<(), $crate::TrySendError> {
                self.handle.try_send(message.into())
            }
        }

        $crate::socket::traits::impl_send_traits!($name);
    };
}

/// Implements `recv` and `try_recv` with a `&self` receiver, and the receiving traits.
macro_rules! impl_recv {
    ($name:ident) => {
        impl $name {
            /// Receives the next message, fair-queued across peers.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// let message = socket.recv().await?;
            /// for frame in &message {
            ///     println!("{}", String::from_utf8_lossy(frame));
            /// }
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::Again`] after `recv_timeout`, [`crate::Error::Refused`] or
            /// [`crate::Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// This method is cancel safe.
            pub fn recv(
                &self,
            ) -> impl Future<Output = Result<$crate::Message, $crate::Error>> + Send {
                self.handle.recv_message()
            }

            /// Receives the next message without waiting.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// match socket.try_recv() {
            ///     Ok(message) => println!("{message:?}"),
            ///     Err(weida_zmq::Error::Again) => println!("no message yet"),
            ///     Err(error) => return Err(error),
            /// }
            /// # Ok(()) }
            /// ```
            ///
            /// # Errors
            ///
            /// Returns [`crate::Error::Again`] if no message is queued. Otherwise like `recv`.
            pub fn try_recv(&self) -> Result<$crate::Message, $crate::Error> {
                self.handle
                    .try_recv()
                    .map($crate::socket::handle::into_message)
            }
        }

        $crate::socket::traits::impl_recv_traits!($name);
    };
}

/// Implements `split`.
macro_rules! impl_split {
    ($name:ident) => {
        impl $name {
            /// Splits the socket into a sending and a receiving half. The socket closes when both
            /// are dropped.
            ///
            /// ```no_run
            /// # async fn f(
            #[doc = concat!("# socket: weida_zmq::", stringify!($name))]
            /// # ) -> Result<(), weida_zmq::Error> {
            /// let (sender, receiver) = socket.split();
            /// tokio::spawn(async move { sender.send(["sensor-7", "21.5"]).await });
            /// let message = receiver.recv().await?;
            /// # Ok(()) }
            /// ```
            #[must_use]
            pub fn split(self) -> ($crate::SendHalf, $crate::RecvHalf) {
                let handle = self.handle.clone();
                (
                    $crate::SendHalf {
                        handle: self.handle,
                    },
                    $crate::RecvHalf { handle },
                )
            }
        }
    };
}

pub(crate) use {impl_recv, impl_send, impl_split, socket};
