//! Publishes the replies to requests that a route reads from a queue.
//!
//! Replies use the publishing connection. A broker that is short of memory stops reading from a
//! connection that publishes, which must not hold up the consumer's acknowledgements.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;
use weida_engine::Backoff;

use crate::amqp091::{Channel, ClientError, ConnectionSnapshot, Properties, PublishResult};

/// The timeout for a publisher confirm.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// A publishing channel that is opened on first use, and reopened after a failure.
#[derive(Debug)]
pub(crate) struct ReplyPublisher {
    state: watch::Receiver<ConnectionSnapshot>,
    cached_channel: Mutex<Option<(u64, Channel)>>,
}

impl ReplyPublisher {
    pub(crate) fn new(state: watch::Receiver<ConnectionSnapshot>) -> Self {
        Self {
            state,
            cached_channel: Mutex::new(None),
        }
    }

    /// Publishes a mandatory message, and waits for the broker's confirm.
    async fn publish(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: Properties,
        payload: Bytes,
    ) -> Result<PublishResult, ClientError> {
        let (generation, channel) = self.channel().await?;
        let confirmed = channel.publish(exchange, routing_key, true, properties, payload);
        let result = channel.progress.timeout(CONFIRM_TIMEOUT, confirmed).await;
        let result = result.unwrap_or(Err(ClientError::Timeout));
        if result.is_err() {
            let mut open = self.cached_channel.lock().await;
            if open
                .as_ref()
                .is_some_and(|(current, _)| *current == generation)
            {
                *open = None;
            }
        }
        result
    }

    /// Like [`publish`](Self::publish), but retries while the broker is disconnected or blocked.
    pub(super) async fn publish_with_retry(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: Properties,
        payload: Bytes,
    ) -> Result<PublishResult, ClientError> {
        let mut state = self.state.clone();
        let mut backoff = Backoff::default();
        loop {
            let properties = properties.clone();
            let payload = payload.clone();
            match self
                .publish(exchange, routing_key, properties, payload)
                .await
            {
                Err(ClientError::Lost | ClientError::Exception { code: 320, .. }) => {}
                result => return result,
            }
            let wait = sleep(backoff.next(&mut rand::rng()));
            wait.await;
            let open = state.wait_for(|state| state.usable().is_some());
            if open.await.is_err() {
                return Err(ClientError::Lost);
            }
        }
    }

    async fn channel(&self) -> Result<(u64, Channel), ClientError> {
        let state = self.state.borrow().clone();
        let connection = state.usable().ok_or(ClientError::Lost)?;
        let mut open = self.cached_channel.lock().await;
        if let Some((generation, channel)) = &*open
            && *generation == state.generation
        {
            return Ok((*generation, channel.clone()));
        }
        let channel = connection.channel().await?;
        channel.enable_confirms().await?;
        *open = Some((state.generation, channel.clone()));
        Ok((state.generation, channel))
    }
}
