//! What the store has for an address: messages of links that are over, and dead ones. [amqp 8] [amqp 13]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use weida_bridge::{DropCause, Outcome, Retry};

use super::{Outflow, lock};
use crate::amqp10::config::{FULL_BYTES, bare};
use crate::amqp10::termini::{Found, Termini};
use crate::bridge::clients::owed::Owed;

/// After a store that could not be read.
const RETRY: Duration = Duration::from_secs(1);

impl Outflow {
    /// Gives messages of links that are over to those who read here, and dead ones to the route's rule. It has no end; dropped, what
    /// it had is still in the store.
    pub(crate) async fn look_after(self: Arc<Self>, termini: Arc<Termini>) {
        tokio::join!(self.inherit(&termini), self.bury());
    }

    async fn inherit(&self, termini: &Arc<Termini>) {
        let (listener, address) = (&self.config.listener, bare(&self.config.address));
        loop {
            let mut left = termini.heirless(listener, address).await;
            loop {
                self.has_room().await;
                match termini.inherit(&mut left).await {
                    Ok(Some(found)) => {
                        self.give_back(self.found(found), Instant::now());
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

    /// A message out of the store.
    pub(crate) fn found(&self, found: Found) -> Owed {
        Owed::found(found, self.config.route.id.clone())
    }

    /// Waits while too much of what came back waits for a client.
    async fn has_room(&self) {
        loop {
            let waits: usize = {
                let queue = lock(&self.queue);
                queue.returned.values().map(Owed::bytes).sum()
            };
            if waits < FULL_BYTES {
                return;
            }
            self.taken.notified().await;
        }
    }

    /// Brings dead messages where the route keeps them. Their sources are done with them, so nobody else would.
    async fn bury(&self) {
        loop {
            let dead = lock(&self.queue).dead.pop_front();
            let Some((owed, cause)) = dead else {
                self.died.notified().await;
                continue;
            };
            warn!(route = %self.config.route.id, %cause, "message could not be delivered to any client");
            match self.fabric.bury(owed.envelope.clone(), cause).await {
                // Kept, or ended as the route says.
                Ok(Outcome::DeadLettered(_) | Outcome::Dropped(_)) => {
                    let _: Option<(Owed, DropCause)> = owed.end(Outcome::Filtered);
                }
                // The route is ending: whoever finds it in the store next has it.
                Err(error) if error.retry() == Retry::Pointless => {
                    warn!(%error, "failed to dead-letter message, leaving it in the store");
                }
                // The route had stopped at it, and an operator let it go on.
                Ok(_) | Err(_) => self.give_back(owed.afresh(), Instant::now()),
            }
            // The route may give messages again.
            self.wake();
        }
    }
}
