//! Publishes the replies to requests that a route reads from a queue.
//!
//! On the connection that publishes, never on the one that reads: a broker short of memory stops reading the former, and the
//! acknowledgements of the latter must go on.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use weida_bridge::Backoff;

use crate::amqp091::{Answer, Channel, Fault, LinkState, Properties};
use crate::bridge::text::unguessable;

/// Longest wait for a confirmation.
const CONFIRM_WITHIN: Duration = Duration::from_secs(30);

/// A channel that is opened when it is needed first, and anew when it broke.
#[derive(Debug)]
pub(crate) struct SidePublisher {
    state: watch::Receiver<LinkState>,
    open: Mutex<Option<(u64, Channel)>>,
}

impl SidePublisher {
    pub(crate) fn new(state: watch::Receiver<LinkState>) -> Self {
        Self {
            state,
            open: Mutex::new(None),
        }
    }

    /// Publishes a message that has to go somewhere, and hears whether it did.
    async fn publish(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: Properties,
        payload: Bytes,
    ) -> Result<Answer, Fault> {
        let (generation, channel) = self.channel().await?;
        let confirmed = channel.publish(exchange, routing_key, true, properties, payload);
        let answer = timeout(CONFIRM_WITHIN, confirmed).await;
        let answer = answer.unwrap_or(Err(Fault::Silent));
        if answer.is_err() {
            let mut open = self.open.lock().await;
            if open.as_ref().is_some_and(|(known, _)| *known == generation) {
                *open = None;
            }
        }
        answer
    }

    /// As [`publish`](Self::publish), again and again while the broker is away or takes nothing.
    pub(super) async fn insist(
        &self,
        exchange: &str,
        routing_key: &str,
        mut properties: Properties,
        payload: Bytes,
    ) -> Result<Answer, Fault> {
        // Of two copies the second can be told.
        properties.message_id.get_or_insert_with(unguessable);
        let mut state = self.state.clone();
        let mut backoff = Backoff::default();
        loop {
            let (properties, payload) = (properties.clone(), payload.clone());
            match self
                .publish(exchange, routing_key, properties, payload)
                .await
            {
                Err(Fault::Lost | Fault::Refused { code: 320, .. }) => {}
                ended => return ended,
            }
            let wait = sleep(backoff.next(&mut rand::rng()));
            wait.await;
            let open = state.wait_for(|state| state.usable().is_some());
            if open.await.is_err() {
                return Err(Fault::Lost);
            }
        }
    }

    async fn channel(&self) -> Result<(u64, Channel), Fault> {
        let state = self.state.borrow().clone();
        let connection = state.usable().ok_or(Fault::Lost)?;
        let mut open = self.open.lock().await;
        if let Some((generation, channel)) = &*open
            && *generation == state.generation
        {
            return Ok((*generation, channel.clone()));
        }
        let channel = connection.channel().await?;
        channel.confirm().await?;
        *open = Some((state.generation, channel.clone()));
        Ok((state.generation, channel))
    }
}
