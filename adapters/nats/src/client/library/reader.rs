//! The receiving side of a subscription, including unsubscribing without losing messages in
//! transit.

use std::time::Duration;

use async_nats::Subscriber;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::task::unconstrained;
use tokio::time::sleep;
use tracing::debug;

use super::handle::{ClientHandle, RequestError};
use super::message::IncomingMessage;
use crate::codec::QueueGroup;

/// Timeout of each round trip while unsubscribing.
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_millis(250);
/// After the round trip, a quiet period of this length means that no message is in transit.
const QUIET_PERIOD: Duration = Duration::from_millis(50);
/// How often the quiet period is restarted. A steady flow of messages may never pause that long, so
/// after that a round trip without a message is enough.
const MAX_QUIET_PERIODS: u8 = 3;

/// Receives the messages of one subscription.
pub(crate) struct SubscriptionReader {
    messages: Subscriber,
    state: UnsubscribeState,
}

/// The progress of unsubscribing.
enum UnsubscribeState {
    Subscribed,
    /// Messages may be in transit. `received` is set if one arrived since `quiet` started.
    Waiting {
        client: ClientHandle,
        received: bool,
        /// The number of times that `quiet` was restarted.
        repeats: u8,
        quiet: BoxFuture<'static, ()>,
    },
    /// Nothing is in transit, so the subscription can be removed.
    Quiet,
    Done,
}

impl SubscriptionReader {
    pub(super) fn new(messages: Subscriber) -> Self {
        Self {
            messages,
            state: UnsubscribeState::Subscribed,
        }
    }

    /// Returns the next message, or `None` once the connection or subscription has ended.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<IncomingMessage> {
        loop {
            match &mut self.state {
                UnsubscribeState::Subscribed | UnsubscribeState::Done => {
                    return self.messages.next().await.map(IncomingMessage::new);
                }
                UnsubscribeState::Waiting {
                    client,
                    received,
                    repeats,
                    quiet,
                } => {
                    tokio::select! {
                        biased;
                        message = self.messages.next() => {
                            *received = true;
                            return message.map(IncomingMessage::new);
                        }
                        () = &mut *quiet => {}
                    }
                    if std::mem::take(received) {
                        *repeats = repeats.saturating_add(1);
                        *quiet = quiet_period(client, *repeats);
                    } else {
                        self.state = UnsubscribeState::Quiet;
                    }
                }
                UnsubscribeState::Quiet => {
                    if self.messages.drain().await.is_err() {
                        debug!("failed to unsubscribe: connection closed");
                    }
                    self.state = UnsubscribeState::Done;
                }
            }
        }
    }

    /// Returns the next message if it is already buffered, ignoring tokio's cooperative budget.
    pub(crate) fn try_next(&mut self) -> Option<IncomingMessage> {
        let next = unconstrained(self.messages.next()).now_or_never();
        let message = next.flatten()?;
        if let UnsubscribeState::Waiting { received, .. } = &mut self.state {
            *received = true;
        }
        Some(IncomingMessage::new(message))
    }

    /// Starts unsubscribing. The subscription is removed once a round trip passes without a
    /// message, and [`next`](Self::next) then returns `None`. async-nats would discard the messages
    /// in transit if it unsubscribed immediately.
    pub(crate) fn unsubscribe(&mut self, client: &ClientHandle) {
        self.state = UnsubscribeState::Waiting {
            client: client.clone(),
            received: false,
            repeats: 0,
            quiet: quiet_period(client, 0),
        };
    }
}

fn quiet_period(client: &ClientHandle, repeats: u8) -> BoxFuture<'static, ()> {
    let client = client.clone();
    Box::pin(async move {
        let _confirmed: bool = client.round_trip(ROUND_TRIP_TIMEOUT).await;
        if repeats < MAX_QUIET_PERIODS {
            sleep(QUIET_PERIOD).await;
        }
    })
}

impl ClientHandle {
    /// Subscribes. A denial is reported through the [`EventReceiver`](super::EventReceiver).
    pub(crate) async fn subscribe(
        &self,
        subject: &str,
        queue: Option<&QueueGroup>,
    ) -> Result<SubscriptionReader, RequestError> {
        let client = self.client();
        let subject = subject.to_owned();
        let subscribed = match queue {
            None => client.subscribe(subject).await,
            Some(queue) => client.queue_subscribe(subject, queue.to_string()).await,
        };
        subscribed
            .map(SubscriptionReader::new)
            .map_err(|_closed| RequestError::Closed)
    }
}
