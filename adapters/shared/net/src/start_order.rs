//! Makes the sinks at a broker wait until its new sources have subscribed.
//!
//! One route may publish what another reads from the same broker. Their connections open at the same
//! time, and the broker discards what arrives before the subscription or binding exists.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::{BrokerUrl, ServerPool};

/// How long a connected sink waits for the sources. A source that fails delays the sinks only once.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The sources that miss messages until they have subscribed. It is a
/// [shared value](weida_engine::ComponentContext::shared), because several `[[broker]]` tables can
/// name one server.
#[derive(Debug, Default)]
pub struct StartOrder(Mutex<Vec<Weak<SourceStart>>>);

impl StartOrder {
    /// Registers a source that connects through `pool`. Call this while building the component, so
    /// that no sink runs yet, and keep the result for the life of the source.
    ///
    /// `subscription` describes what the source reads. A source that replaces one with the same
    /// subscription takes over its state, because the old one may need the sinks to finish.
    #[must_use]
    pub fn source(&self, pool: &ServerPool, subscription: String) -> Arc<SourceStart> {
        let urls = pool.urls();
        let mut sources = self.0.lock();
        sources.retain(|source| source.strong_count() > 0);
        let mut running = sources.iter().filter_map(Weak::upgrade);
        if let Some(old) = running.find(|old| old.subscription == subscription && old.is_at(&urls))
        {
            return old;
        }
        let source = Arc::new(SourceStart {
            urls,
            subscription,
            pool: pool.clone(),
            released: CancellationToken::new(),
        });
        sources.push(Arc::downgrade(&source));
        source
    }

    /// Returns the handle for a sink at the broker with these addresses.
    #[must_use]
    pub fn sink(self: Arc<Self>, urls: &[BrokerUrl]) -> SinkStart {
        SinkStart {
            order: self,
            urls: urls.to_vec(),
        }
    }
}

/// A source that holds back the sinks at its broker until it is released or dropped.
#[derive(Debug)]
pub struct SourceStart {
    urls: Vec<BrokerUrl>,
    subscription: String,
    pool: ServerPool,
    released: CancellationToken,
}

impl SourceStart {
    /// Lets the sinks publish. Call this when the broker has confirmed the subscription.
    pub fn release(&self) {
        self.released.cancel();
    }

    fn is_at(&self, urls: &[BrokerUrl]) -> bool {
        let is_same_server = |own: &BrokerUrl, other: &BrokerUrl| {
            let is_same_host = own.host == other.host || own.is_loopback() && other.is_loopback();
            is_same_host && own.port == other.port
        };
        let is_own = |url| self.urls.iter().any(|own| is_same_server(own, url));
        urls.iter().any(is_own)
    }
}

impl Drop for SourceStart {
    fn drop(&mut self) {
        self.release();
    }
}

/// A sink's view of the [`StartOrder`].
#[derive(Debug, Clone)]
pub struct SinkStart {
    order: Arc<StartOrder>,
    urls: Vec<BrokerUrl>,
}

impl SinkStart {
    /// Waits until the sources at this broker have subscribed, for at most five seconds. Call this
    /// when the sink has connected, so that the time does not run while the broker is down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn wait_for_sources(&self) {
        let deadline = Instant::now() + MAX_WAIT;
        for released in self.wake_sources() {
            if timeout_at(deadline, released.cancelled()).await.is_err() {
                released.cancel();
            }
        }
    }

    /// Ends the backoff of the sources that still hold this sink back, and returns their tokens.
    fn wake_sources(&self) -> Vec<CancellationToken> {
        let mut tokens = Vec::new();
        for source in self.order.0.lock().iter().filter_map(Weak::upgrade) {
            if !source.released.is_cancelled() && source.is_at(&self.urls) {
                source.pool.retry_now();
                tokens.push(source.released.clone());
            }
        }
        tokens
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use weida_engine::config::BrokerConfig;

    use super::*;
    use crate::http::URLS;

    fn pool(url: &str) -> ServerPool {
        let settings = BrokerConfig::default().reconnect.into();
        ServerPool::new(vec![URLS.parse(url).unwrap()], settings)
    }

    async fn delay_of_sink(order: &Arc<StartOrder>, url: &str) -> Duration {
        let start = Instant::now();
        let sink = Arc::clone(order).sink(&pool(url).urls());
        sink.wait_for_sources().await;
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn sink_waits_only_for_the_new_sources_at_its_server() {
        let order = Arc::<StartOrder>::default();
        let source = order.source(&pool("http://localhost:1"), "a".into());
        let _elsewhere = order.source(&pool("http://localhost:2"), "a".into());
        let subscribe = async {
            sleep(Duration::from_secs(1)).await;
            source.release();
        };
        let (delay, ()) = tokio::join!(delay_of_sink(&order, "http://127.0.0.1:1"), subscribe);
        assert_eq!(delay, Duration::from_secs(1));

        let _successor = order.source(&pool("http://localhost:1"), "a".into());
        drop(source);
        drop(order.source(&pool("http://localhost:1"), "of a refused reload".into()));
        assert!(delay_of_sink(&order, "http://localhost:1").await.is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn failing_sources_delay_the_sinks_once() {
        let order = Arc::<StartOrder>::default();
        let _sources = ["a", "b"].map(|name| order.source(&pool("http://h"), name.into()));
        sleep(MAX_WAIT * 2).await;
        assert_eq!(delay_of_sink(&order, "http://h").await, MAX_WAIT);
        assert!(delay_of_sink(&order, "http://h").await.is_zero());
    }
}
