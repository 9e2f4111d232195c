//! The traits that all sending and all receiving sockets share.

use crate::error::Error;
use crate::message::Message;
use crate::message::TrySendError;

/// A socket that sends messages.
///
/// Sockets have methods of the same names, so you need this trait only in generic code. Every
/// implementor is also a [`Sink`](futures_sink::Sink).
///
/// ```
/// use weida_zmq::{Error, SocketRecv, SocketSend};
///
/// /// Works with REP, ROUTER, DEALER and PAIR.
/// async fn echo(mut socket: impl SocketRecv + SocketSend) -> Result<(), Error> {
///     loop {
///         let message = socket.recv().await?;
///         socket.send(message).await?;
///     }
/// }
/// ```
pub trait SocketSend: Send {
    /// Queues a message, like the socket's own `send`.
    ///
    /// # Errors
    ///
    /// See the socket's `send`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message is not queued.
    fn send(
        &mut self,
        message: impl Into<Message>,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Queues a message without waiting.
    ///
    /// # Errors
    ///
    /// Returns the message and the reason if it cannot be queued.
    fn try_send(&mut self, message: impl Into<Message>) -> Result<(), TrySendError>;
}

/// A socket that receives messages.
///
/// Sockets have methods of the same names, so you need this trait only in generic code. Every
/// implementor is also a [`Stream`](futures_core::Stream). See [`SocketSend`] for an example.
pub trait SocketRecv: Send {
    /// Receives the next message, like the socket's own `recv`.
    ///
    /// # Errors
    ///
    /// See the socket's `recv`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    fn recv(&mut self) -> impl Future<Output = Result<Message, Error>> + Send;

    /// Receives the next message without waiting.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Again`] if no message is queued. Otherwise like `recv`.
    fn try_recv(&mut self) -> Result<Message, Error>;
}

impl<S: SocketSend> SocketSend for &mut S {
    fn send(
        &mut self,
        message: impl Into<Message>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        S::send(self, message)
    }

    fn try_send(&mut self, message: impl Into<Message>) -> Result<(), TrySendError> {
        S::try_send(self, message)
    }
}

impl<S: SocketRecv> SocketRecv for &mut S {
    fn recv(&mut self) -> impl Future<Output = Result<Message, Error>> + Send {
        S::recv(self)
    }

    fn try_recv(&mut self) -> Result<Message, Error> {
        S::try_recv(self)
    }
}

/// Implements `SocketSend` and `Sink`.
macro_rules! impl_send_traits {
    ($name:ident) => {
        impl $crate::SocketSend for $name {
            fn send(
                &mut self,
                message: impl Into<$crate::Message>,
            ) -> impl Future<Output = Result<(), $crate::Error>> + Send {
                self.handle.send(message.into())
            }

            fn try_send(
                &mut self,
                message: impl Into<$crate::Message>,
            ) -> Result<(), $crate::TrySendError> {
                self.handle.try_send(message.into())
            }
        }

        /// See [streams and sinks](crate#streams-and-sinks).
        impl futures_sink::Sink<$crate::Message> for $name {
            type Error = $crate::Error;

            fn poll_ready(
                self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Result<(), Self::Error>> {
                self.poll_flush(cx)
            }

            fn start_send(
                self: std::pin::Pin<&mut Self>,
                message: $crate::Message,
            ) -> Result<(), Self::Error> {
                let handle = &mut self.get_mut().handle;
                handle.poll.start_send(&handle.shared, message)
            }

            fn poll_flush(
                self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Result<(), Self::Error>> {
                let handle = &mut self.get_mut().handle;
                handle.poll.poll_flush(&handle.shared, cx)
            }

            fn poll_close(
                self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Result<(), Self::Error>> {
                self.poll_flush(cx)
            }
        }
    };
}

/// Implements `SocketRecv` and `Stream`.
macro_rules! impl_recv_traits {
    ($name:ident) => {
        impl $crate::SocketRecv for $name {
            fn recv(
                &mut self,
            ) -> impl Future<Output = Result<$crate::Message, $crate::Error>> + Send {
                self.handle.recv_message()
            }

            fn try_recv(&mut self) -> Result<$crate::Message, $crate::Error> {
                self.handle
                    .try_recv()
                    .map($crate::socket::handle::into_message)
            }
        }

        /// See [streams and sinks](crate#streams-and-sinks).
        impl futures_core::Stream for $name {
            type Item = Result<$crate::Message, $crate::Error>;

            fn poll_next(
                self: std::pin::Pin<&mut Self>,
                cx: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Option<Self::Item>> {
                let handle = &mut self.get_mut().handle;
                let received = handle.poll.poll_next(&handle.shared, cx);
                received.map_ok($crate::socket::handle::into_message)
            }
        }
    };
}

pub(super) use {impl_recv_traits, impl_send_traits};
