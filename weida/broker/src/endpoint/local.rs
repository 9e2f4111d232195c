//! Consumers inside the program that embeds a queue.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc};
use weida_core::{Fingerprint, filter};

use super::consumer::{ConsumerTask, LocalDelivery, Outlet, log_takeover};
use super::registration::{is_subscription_name, register};
use crate::codec::Codec;
use crate::queue::Queue;
use crate::state::{Attachment, GroupId, SHARED_GROUP};

/// The description of a consumer that this program serves by itself, for [`Queue::consume`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LocalConsumer {
    /// The key for which it consumes. It replaces an earlier consumer with this key and filter.
    pub peer: Option<Fingerprint>,
    /// This program's own name for `peer`. A subscription passes to the next key with that name,
    /// so it must never come from the peer.
    pub peer_name: Option<String>,
    /// The name of the durable subscription to register, which `peer` then owns.
    pub subscription: Option<String>,
    /// The topic filter.
    pub filter: String,
    /// The most messages that it holds without a result.
    pub prefetch: u64,
    /// Whether it waits for that earlier consumer instead of replacing it.
    pub is_standby: bool,
}

/// The reason why [`Queue::consume`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// The consumer names a subscription at a plain queue, or none where it needs one.
    #[error("the queue is of another kind")]
    WrongKind,
    /// The filter or the subscription was refused, for this reason.
    #[error("{0}")]
    Refused(String),
}

impl<C: Codec> Queue<C> {
    /// Adds a consumer that gets its messages through `deliveries`, and returns the future that
    /// sends them. It ends when another consumer takes over, or when the receiver is dropped and
    /// all messages have their results.
    ///
    /// # Errors
    /// See [`ConsumeError`].
    ///
    /// # Cancel safety
    /// Dropping either future returns the consumer's messages. The subscription may remain.
    pub async fn consume(
        self: &Arc<Self>,
        consumer: LocalConsumer,
        deliveries: mpsc::Sender<LocalDelivery<C::Message>>,
    ) -> Result<impl Future<Output = ()> + use<C>, ConsumeError> {
        self.loaded().await;
        let group = self.group_of(&consumer).await?;
        let wake = Arc::new(Notify::new());
        let attachment = Attachment {
            group,
            connection: rand::random(),
            // The filter of a durable subscription is the one that it was registered with.
            filter: if self.has_subscriptions {
                String::new()
            } else {
                consumer.filter
            },
            wake: Arc::clone(&wake),
        };
        let attached = self.update(|state, now| {
            let key = state.attach(attachment, now)?;
            let takeover = consumer
                .peer
                .and_then(|peer| state.identify(key, (peer, None), consumer.is_standby));
            state.grant(key, consumer.prefetch);
            Some((key, takeover))
        });
        let (key, takeover) = attached
            .ok_or_else(|| ConsumeError::Refused("the subscription was deleted".to_owned()))?;
        log_takeover(&self.path, &self.path, takeover.zip(consumer.peer), None);
        let queue = Arc::clone(self);
        let task = ConsumerTask {
            queue: Arc::clone(self),
            outlet: Outlet::Local(deliveries.clone()),
            key,
            group,
            wake,
        };
        Ok(async move {
            let mut task = pin!(task.run());
            tokio::select! {
                biased;
                () = deliveries.closed() => queue.update(|state, _| state.unsubscribe(key)),
                () = &mut task => return,
            }
            task.await;
        })
    }

    /// Creates the subscription of `consumer` or changes its filter, without consuming it.
    ///
    /// # Errors
    /// See [`ConsumeError`].
    ///
    /// # Cancel safety
    /// The subscription may remain if the future is dropped.
    pub async fn register(&self, consumer: &LocalConsumer) -> Result<(), ConsumeError> {
        self.loaded().await;
        self.group_of(consumer).await.map(drop)
    }

    async fn group_of(&self, consumer: &LocalConsumer) -> Result<GroupId, ConsumeError> {
        if consumer.subscription.is_some() != self.has_subscriptions {
            return Err(ConsumeError::WrongKind);
        }
        let group = match (&consumer.subscription, consumer.peer) {
            (None, _) => filter::validate(&consumer.filter)
                .map(|()| SHARED_GROUP)
                .map_err(|error| error.to_string()),
            (Some(name), Some(key)) if is_subscription_name(name) => {
                let claim = || {
                    if let Some(peer_name) = &consumer.peer_name {
                        self.update(|state, _| state.claim(key, peer_name, name));
                    }
                };
                claim();
                let registered = register(self, key, name, &consumer.filter).await;
                // The subscription may be new.
                claim();
                registered
            }
            (Some(_), _) => Err("a subscription needs a key and a valid name".to_owned()),
        };
        group.map_err(ConsumeError::Refused)
    }
}
