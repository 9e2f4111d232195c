//! Closes dead connections, on each of which the library would wait for a request's timeout. That
//! is long because of slow lines.
//!
//! - Kafka stops listing a hung broker after about nine seconds.
//! - A firewall that restarts drops the packets of all connections, while new ones work.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use krafka::__private::protocol::MetadataRequest;
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::BrokerInfo;
use tokio::time::{Instant, sleep};

use super::request::ask_any;
use super::{Client, ClientResult};

/// How often other brokers are asked while a refresh has no response.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// A line that carries a login and a refresh in this time is not what made a request time out.
const PROMPT_RECONNECT: Duration = Duration::from_secs(5);

impl Client {
    /// Leaves the brokers that the last refresh of `informed` has not found, and closes the
    /// connections that it has shown to be dead.
    pub(crate) fn follow_nodes_of(&self, informed: &Self) {
        self.set_nodes(kafka_metadata(&informed.kafka).brokers());
        let connected_at = *informed.connected_at.lock();
        if connected_at > *self.connected_at.lock() {
            self.disconnect_all();
            *self.connected_at.lock() = connected_at;
        }
    }

    /// Repeats a refresh that has timed out. Cancel safe.
    pub(super) async fn refresh_on_new_connections(
        &self,
        topics: Option<&[&str]>,
    ) -> ClientResult<()> {
        let started_at = Instant::now();
        self.disconnect_all();
        kafka_metadata(&self.kafka).force_refresh(topics).await?;
        if started_at.elapsed() < PROMPT_RECONNECT {
            *self.connected_at.lock() = started_at;
        }
        Ok(())
    }

    /// Follows the list of brokers during a refresh, which may have gone to a hung one. Cancel safe.
    pub(super) async fn watch_nodes(&self) -> Infallible {
        let request = MetadataRequest::for_topics(Vec::new());
        loop {
            sleep(ASK_INTERVAL).await;
            if self.broker_count() > 1
                && let Ok(response) = ask_any(self, &request).await
            {
                let listed = response.brokers.into_iter();
                let listed =
                    listed.map(|node| BrokerInfo::new(node.node_id, node.host, node.port, None));
                self.set_nodes(listed.collect());
            }
        }
    }

    fn set_nodes(&self, listed: Vec<BrokerInfo>) {
        let is_listed = |address: &str| listed.iter().any(|node| node.address() == address);
        let mut nodes = self.nodes.lock();
        if !nodes.iter().all(|node| is_listed(node.address())) {
            for address in self.addresses(&nodes) {
                if !is_listed(&address) {
                    self.disconnect(&address);
                }
            }
        }
        *nodes = listed;
    }

    fn disconnect_all(&self) {
        let addresses = self.addresses(&self.nodes.lock());
        for address in addresses {
            self.disconnect(&address);
        }
    }

    /// Returns the addresses of `nodes`, and that in `url`, which may be another name of one.
    fn addresses(&self, nodes: &[BrokerInfo]) -> BTreeSet<String> {
        let seeds = kafka_metadata(&self.kafka).bootstrap_servers();
        let listed = nodes.iter().map(|node| node.address().to_owned());
        listed.chain(seeds.iter().cloned()).collect()
    }

    /// Fails the requests that wait at `address`, so that they are sent to another broker.
    fn disconnect(&self, address: &str) {
        let pool = kafka_pool(&self.kafka);
        // The pool returns an open connection at once.
        let usual = pool.get_connection(address).now_or_never();
        let of_group = pool.get_coordinator_connection(address).now_or_never();
        for connection in usual.into_iter().chain(of_group).flatten() {
            connection.close().now_or_never();
        }
    }
}
