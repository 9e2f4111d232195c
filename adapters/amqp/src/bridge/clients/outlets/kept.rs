//! What the store has for an address: messages of links that are over, and dead ones. [amqp 8] [amqp 13]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use weida_bridge::{DropCause, Envelope, Outcome, ReservedNames};

use super::{Outflow, lock};
use crate::amqp10::config::{FULL_BYTES, bare};
use crate::amqp10::termini::{Found, Termini};
use crate::bridge::clients::owed::{Owed, Owner};

/// The delay after a store failed.
const RETRY: Duration = Duration::from_secs(1);

impl Outflow {
    /// Gives messages of links that are over to those who read here, and dead ones to the route's rule. It has no end; dropped, what
    /// it had is still in the store.
    pub(crate) async fn look_after(self: Arc<Self>, listener: Arc<str>, termini: Arc<Termini>) {
        tokio::join!(self.inherit(&listener, &termini), self.dead_letter());
    }

    async fn inherit(&self, listener: &str, termini: &Arc<Termini>) {
        let address = bare(&self.config.address);
        loop {
            let mut left = termini.heirless(listener, address).await;
            loop {
                self.has_room().await;
                match termini.inherit(&mut left).await {
                    Ok(Some(found)) => {
                        if let Some(owed) = self.found(found) {
                            lock(&self.queue).put_back(owed, Instant::now());
                            self.wake();
                        }
                    }
                    Ok(None) => break,
                    Err(error) => {
                        warn!(route = %self.config.route.id, %error, "failed to load messages of a closed durable link, retrying");
                        sleep(RETRY).await;
                        break;
                    }
                }
            }
        }
    }

    /// Prepares a stored message for sending. Dead-letters it if it has no valid subject.
    pub(crate) fn found(&self, found: Found) -> Option<Owed> {
        let render = || {
            self.config
                .route
                .destination_name(&found.envelope, &ReservedNames::NONE)
        };
        let subject = found.subject.map_or_else(render, Ok);
        let mut owed = Owed {
            envelope: Arc::new(found.envelope),
            subject: String::new(),
            owner: Owner::Store(found.row),
            failed: found.attempts.0,
            returns: found.attempts.1,
            declined_by: Vec::new(),
            request: None,
        };
        match subject {
            Ok(subject) => owed.subject = subject,
            Err(error) => {
                self.fail(owed, Outcome::Dropped(error.cause), error);
                return None;
            }
        }
        Some(owed)
    }

    /// Waits while too much of what came back waits for a client.
    async fn has_room(&self) {
        while lock(&self.queue).returned_bytes >= FULL_BYTES {
            self.taken.notified().await;
        }
    }

    /// Dead-letters stored messages that receivers have rejected. The route has released them.
    async fn dead_letter(&self) {
        loop {
            let dead = lock(&self.queue).dead.pop_front();
            let Some((owed, cause, reason)) = dead else {
                self.died.notified().await;
                continue;
            };
            loop {
                let envelope = Envelope::clone(&owed.envelope);
                match self
                    .completer
                    .dead_letter(envelope, cause, reason.clone())
                    .await
                {
                    Outcome::Unavailable
                    | Outcome::Dropped(DropCause::Shutdown | DropCause::StoreFull) => {
                        sleep(RETRY).await
                    }
                    outcome => break self.finish(owed, outcome),
                }
            }
            // The address may take new messages again.
            self.wake();
        }
    }
}
