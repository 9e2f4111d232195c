//! Handles an address's stored messages: orphans of deleted durable links, and dead letters.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use weida_engine::{DropCause, Envelope, Outcome};

use super::OutgoingAddress;
use crate::amqp10::config::listener::{CREDIT_PAUSE_BYTES, strip_slash};
use crate::amqp10::routes::listener::unsettled::{DeliveryOwner, UnsettledDelivery};
use crate::amqp10::termini::{StoredMessage, TerminusRegistry};

/// The delay after a store failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl From<StoredMessage> for UnsettledDelivery {
    fn from(stored: StoredMessage) -> Self {
        Self {
            envelope: Arc::new(stored.envelope),
            subject: stored.subject,
            owner: DeliveryOwner::Store(stored.row),
            delivery_count: stored.attempts.0,
            return_count: stored.attempts.1,
            declined_by: Vec::new(),
            request: None,
        }
    }
}

impl OutgoingAddress {
    /// Requeues orphaned messages for this address, and dead-letters rejected ones. Never returns.
    /// If the future is dropped, the messages stay in the store.
    pub(crate) async fn run_stored(
        self: Arc<Self>,
        listener: Arc<str>,
        termini: Arc<TerminusRegistry>,
    ) {
        tokio::join!(
            self.requeue_orphans(&listener, &termini),
            self.dead_letter()
        );
    }

    async fn requeue_orphans(&self, listener: &str, termini: &Arc<TerminusRegistry>) {
        let address = strip_slash(&self.config.address);
        loop {
            let mut cursor = termini.next_orphans(listener, address).await;
            loop {
                self.wait_for_capacity().await;
                match termini.next_orphan(&mut cursor).await {
                    Ok(Some(stored)) => {
                        self.queue.lock().requeue(stored.into(), Instant::now());
                        self.wake();
                    }
                    Ok(None) => break,
                    Err(error) => {
                        warn!(
                            route = %self.config.route.name,
                            %error,
                            "failed to load messages of a closed durable link, retrying"
                        );
                        sleep(RETRY_DELAY).await;
                        break;
                    }
                }
            }
        }
    }

    /// Waits while too many returned bytes are queued.
    async fn wait_for_capacity(&self) {
        while self.queue.lock().returned_bytes >= CREDIT_PAUSE_BYTES {
            self.taken.notified().await;
        }
    }

    /// Dead-letters stored messages that receivers have rejected. The route already considers them
    /// delivered.
    async fn dead_letter(&self) {
        loop {
            let dead = self.queue.lock().dead_letters.pop_front();
            let Some((message, cause, reason)) = dead else {
                self.dead_letter_queued.notified().await;
                continue;
            };
            loop {
                let envelope = Envelope::clone(&message.envelope);
                match self
                    .completer
                    .dead_letter(envelope, cause, reason.clone())
                    .await
                {
                    Outcome::Unavailable
                    | Outcome::Dropped(DropCause::Shutdown | DropCause::StoreFull) => {
                        sleep(RETRY_DELAY).await
                    }
                    outcome => break self.finish(message, outcome),
                }
            }
            // The address may take new messages again.
            self.wake();
        }
    }
}
