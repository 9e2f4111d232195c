//! The calls that socket types share, written once.

/// Gives a type the calls that every socket has.
macro_rules! socket {
    ($(#[$doc:meta])* $name:ident, $kind:ident) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $name {
            pub(crate) handle: $crate::socket::handle::Handle,
        }

        impl $name {
            /// Makes a socket with default options.
            ///
            /// # Errors
            ///
            /// [`crate::Error::TooManySockets`] and [`crate::Error::Terminated`].
            pub fn new(context: &$crate::Context) -> Result<Self, $crate::Error> {
                Self::with_options(context, $crate::SocketOptions::default())
            }

            /// Makes a socket with these options.
            ///
            /// # Errors
            ///
            /// Also [`crate::Error::InvalidOption`] for options that do not go together.
            pub fn with_options(
                context: &$crate::Context,
                options: $crate::SocketOptions,
            ) -> Result<Self, $crate::Error> {
                let kind = $crate::zmtp::SocketType::$kind;
                Ok(Self { handle: $crate::socket::handle::Handle::new(context, kind, options)? })
            }

            /// Accepts peers at an endpoint, and says where really.
            ///
            /// # Errors
            ///
            /// [`crate::Error::AddrInUse`], [`crate::Error::AddrNotAvailable`], [`crate::Error::AccessDenied`],
            /// [`crate::Error::InvalidEndpoint`], [`crate::Error::ProtocolNotSupported`], and
            /// [`crate::Error::InvalidOption`] when the mechanism needs an authentication handler that is not there.
            pub fn bind(
                &self,
                endpoint: impl AsRef<str>,
            ) -> Result<$crate::BoundEndpoint, $crate::Error> {
                self.handle.bind(endpoint.as_ref())
            }

            /// Accepts peers at a TCP listener that was bound elsewhere, and says where that is.
            ///
            /// # Errors
            ///
            /// [`crate::Error::Terminated`], what the system says, and [`crate::Error::InvalidOption`] as `bind`.
            pub fn bind_listener(
                &self,
                listener: std::net::TcpListener,
            ) -> Result<$crate::BoundEndpoint, $crate::Error> {
                self.handle.bind_listener(listener)
            }

            /// Connects to an endpoint, now and whenever the connection is lost. Returns at once.
            ///
            /// # Errors
            ///
            /// [`crate::Error::InvalidEndpoint`] and [`crate::Error::ProtocolNotSupported`]. That nobody answers is no
            /// error; see `endpoints` and `monitor`.
            pub fn connect(&self, endpoint: impl AsRef<str>) -> Result<(), $crate::Error> {
                self.handle.connect(endpoint.as_ref(), None)
            }

            /// Stops accepting at a bound endpoint; connected peers stay unless `unbind_closes_peers`.
            ///
            /// # Errors
            ///
            /// [`crate::Error::NoSuchEndpoint`].
            pub fn unbind(&self, endpoint: impl AsRef<str>) -> Result<(), $crate::Error> {
                self.handle.unbind(endpoint.as_ref())
            }

            /// Leaves a connected endpoint; what is queued for it is sent for up to `linger`, what was received stays
            /// readable.
            ///
            /// # Errors
            ///
            /// [`crate::Error::NoSuchEndpoint`].
            pub fn disconnect(&self, endpoint: impl AsRef<str>) -> Result<(), $crate::Error> {
                self.handle.disconnect(endpoint.as_ref())
            }

            /// The endpoint bound or connected last.
            #[must_use]
            pub fn last_endpoint(&self) -> Option<String> {
                self.handle.last_endpoint()
            }

            /// All endpoints and how they are.
            #[must_use]
            pub fn endpoints(&self) -> Vec<$crate::EndpointStatus> {
                self.handle.endpoints()
            }

            /// All connected peers.
            #[must_use]
            pub fn peers(&self) -> Vec<$crate::PeerSnapshot> {
                self.handle.peers()
            }

            /// What was counted so far.
            #[must_use]
            pub fn counters(&self) -> $crate::Counters {
                self.handle.counters()
            }

            /// Watches the events whose bits are set in the mask; `u32::MAX` watches all. At most 1024 wait.
            #[must_use]
            pub fn monitor(&self, mask: u32) -> $crate::MonitorStream {
                self.handle.monitor(mask)
            }

            /// Sends the events of the mask to a PAIR that connects to an `inproc` endpoint, in libzmq's encoding: a frame
            /// with the event (16 bits) and its value (32 bits) in the order of the host, and a frame with the endpoint.
            /// Events of ours are not sent; what nobody takes waits as in `monitor`.
            ///
            /// # Errors
            ///
            /// As `bind`.
            pub fn monitor_socket(
                &self,
                endpoint: impl AsRef<str>,
                mask: u16,
            ) -> Result<(), $crate::Error> {
                $crate::monitor::serve(&self.handle, endpoint.as_ref(), mask)
            }

            /// Changes an option while the socket lives.
            ///
            /// # Errors
            ///
            /// [`crate::Error::InvalidOption`] when the type does not have it.
            pub fn set_option(&self, option: $crate::LiveOption) -> Result<(), $crate::Error> {
                self.handle.set_option(option)
            }

            /// Waits until this many peers are connected.
            ///
            /// # Errors
            ///
            /// [`crate::Error::Refused`] and [`crate::Error::Terminated`].
            ///
            /// # Cancel safety
            ///
            /// Only the wait ends when the future is dropped.
            pub async fn wait_for_peers(&self, count: usize) -> Result<(), $crate::Error> {
                self.handle.when(|core| core.connected() >= count).await
            }

            /// Closes the socket; queued messages are sent for up to `linger`, for ever when `None`.
            ///
            /// # Cancel safety
            ///
            /// Dropping the future leaves the socket closing in the background by the same deadline.
            pub async fn close(self, linger: Option<std::time::Duration>) -> $crate::CloseReport {
                self.handle.close(linger).await
            }
        }
    };
}

/// Gives a type `send` and `try_send` by shared reference.
macro_rules! sends {
    ($name:ident) => {
        impl $name {
            /// Queues a message; waits while the rules of the type say wait.
            ///
            /// # Errors
            ///
            /// [`crate::Error::Again`] after `send_timeout`, [`crate::Error::Refused`],
            /// [`crate::Error::Terminated`], and what the type adds.
            ///
            /// # Cancel safety
            ///
            /// Dropped before it resolved, the message was queued whole or not at all.
            // No future around the future: a message is moved often enough.
            pub fn send(
                &self,
                message: impl Into<$crate::Message>,
            ) -> impl Future<Output = Result<(), $crate::Error>> + Send {
                self.handle.send(message.into())
            }

            /// Queues a message if that is possible now.
            ///
            /// # Errors
            ///
            /// The message comes back with the reason.
            pub fn try_send(
                &self,
                message: impl Into<$crate::Message>,
            ) -> Result<(), $crate::TrySendError> {
                self.handle.try_send(message.into())
            }
        }
    };
}

/// Gives a type `recv` and `try_recv` by shared reference.
macro_rules! receives {
    ($name:ident) => {
        impl $name {
            /// Takes the next message, in turn over the peers.
            ///
            /// # Errors
            ///
            /// [`crate::Error::Again`] after `recv_timeout`, [`crate::Error::Refused`],
            /// [`crate::Error::Terminated`], and what the type adds.
            ///
            /// # Cancel safety
            ///
            /// Nothing is lost when the future is dropped.
            pub fn recv(
                &self,
            ) -> impl Future<Output = Result<$crate::Message, $crate::Error>> + Send {
                self.handle.recv_message()
            }

            /// Takes the next message if there is one.
            ///
            /// # Errors
            ///
            /// [`crate::Error::Again`] when there is none, otherwise as `recv`.
            pub fn try_recv(&self) -> Result<$crate::Message, $crate::Error> {
                self.handle.try_recv().map($crate::socket::handle::message)
            }
        }
    };
}

/// Splits a type into a half that sends and one that receives.
macro_rules! splits {
    ($name:ident) => {
        impl $name {
            /// Two halves for two tasks; the socket closes when both are dropped.
            #[must_use]
            pub fn split(self) -> ($crate::SendHalf, $crate::RecvHalf) {
                let other = self.handle.share();
                ($crate::SendHalf(other), $crate::RecvHalf(self.handle))
            }
        }
    };
}

pub(crate) use {receives, sends, socket, splits};
