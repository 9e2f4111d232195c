//! The receiving endpoints as `Stream`s.

use futures_util::Stream;
use futures_util::stream::unfold;
use weida_core::{Error, Result};

use super::{BusMember, Dish, Paired, Puller, QueueConsumer, Replier, Respondent, Subscriber};
use crate::dispatch::Incoming;
use crate::radio::Received;
use crate::stream::Acceptor;
use crate::transfer::{IncomingRequest, IncomingTransfer, Message};

/// Returns the results of `recv`. The stream ends after an error that concerns the whole endpoint.
fn repeat<T, F>(recv: impl Fn() -> F + Send) -> impl Stream<Item = Result<T>> + Send + Unpin
where
    F: Future<Output = Result<T>> + Send,
{
    Box::pin(unfold(Some(recv), |recv| async move {
        let recv = recv?;
        let received = recv().await;
        let can_continue = matches!(received, Ok(_) | Err(Error::LimitExceeded(None)));
        Some((received, can_continue.then_some(recv)))
    }))
}

/// Like [`repeat`], and passes a clone of `endpoint` to each call.
fn repeat_owned<E, T, F>(
    endpoint: E,
    recv: impl Fn(E) -> F + Send,
) -> impl Stream<Item = Result<T>> + Send + Unpin
where
    E: Clone + Send,
    F: Future<Output = Result<T>> + Send,
{
    repeat(move || recv(endpoint.clone()))
}

macro_rules! impl_stream {
    ($($endpoint:ident::$recv:ident -> $item:ty;)*) => {$(
        impl $endpoint {
            #[doc = concat!("Returns the results of [`", stringify!($recv), "`](Self::", stringify!($recv), ") as a stream.")]
            /// It ends after an error of the endpoint, such as a shutdown.
            ///
            /// The stream owns a clone of the endpoint, so it can be returned or moved to a task.
            /// Dropping it loses nothing while another clone exists.
            pub fn stream(&self) -> impl Stream<Item = Result<$item>> + Send + Unpin + use<> {
                repeat_owned(self.clone(), |endpoint| async move { endpoint.$recv().await })
            }
        }
    )*};
}

impl Acceptor {
    /// Returns the results of [`accept`](Self::accept) as a stream. It ends after an error of the
    /// endpoint, such as a shutdown. Dropping it loses nothing.
    pub fn stream(&self) -> impl Stream<Item = Result<Incoming>> + Send + Unpin {
        repeat(|| self.accept())
    }
}

impl_stream! {
    BusMember::recv -> IncomingTransfer;
    Dish::recv -> Received;
    Paired::recv -> IncomingTransfer;
    Puller::recv -> IncomingTransfer;
    QueueConsumer::recv -> Message;
    Replier::accept -> IncomingRequest;
    Respondent::accept -> IncomingRequest;
    Subscriber::recv -> IncomingTransfer;
}

impl Puller {
    /// Like [`stream`](Self::stream), with the results of [`recv_message`](Self::recv_message).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> weida::Result<()> {
    /// # let runtime = weida::Runtime::new(weida::RuntimeConfig::default())?;
    /// # let listener = runtime.listener();
    /// # let _binding = listener.bind_inproc("messages")?;
    /// # let puller = listener.puller("/jobs")?;
    /// # let pusher = runtime.pusher(weida::Trust::by_address());
    /// # pusher.connect("weida+inproc://messages/jobs").await?;
    /// # pusher.send(b"1").await?;
    /// # pusher.send(b"2").await?;
    /// use futures_util::{StreamExt, TryStreamExt};
    ///
    /// let jobs = puller.messages(1 << 20).take(2);
    /// jobs.try_for_each_concurrent(8, |job| job.ack()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn messages(
        &self,
        max_bytes: usize,
    ) -> impl Stream<Item = Result<Message>> + Send + Unpin + use<> {
        repeat_owned(self.clone(), move |endpoint| async move {
            endpoint.recv_message(max_bytes).await
        })
    }
}

impl Subscriber {
    /// Like [`stream`](Self::stream), with the results of [`recv_message`](Self::recv_message).
    pub fn messages(
        &self,
        max_bytes: usize,
    ) -> impl Stream<Item = Result<Message>> + Send + Unpin + use<> {
        repeat_owned(self.clone(), move |endpoint| async move {
            endpoint.recv_message(max_bytes).await
        })
    }
}

impl QueueConsumer {
    /// Same as [`stream`](Self::stream), under the name that a subscriber and a puller use.
    pub fn messages(&self) -> impl Stream<Item = Result<Message>> + Send + Unpin + use<> {
        self.stream()
    }
}
