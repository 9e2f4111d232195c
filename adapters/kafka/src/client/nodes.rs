//! Closes the connections to brokers that the cluster no longer lists.
//!
//! Kafka replaces a hung broker after about nine seconds. The library would wait for each request
//! to it until its timeout, which is long because of slow lines.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use krafka::__private::protocol::MetadataRequest;
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::BrokerInfo;
use tokio::time::sleep;

use super::Client;
use super::request::ask_any;

/// How often other brokers are asked while a refresh has no response.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

impl Client {
    /// Leaves the brokers that the last refresh of `informed` has not found.
    pub(crate) fn follow_nodes_of(&self, informed: &Self) {
        self.set_nodes(kafka_metadata(&informed.kafka).brokers());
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
        let is_listed = |address: &&str| listed.iter().any(|node| node.address() == *address);
        let mut nodes = self.nodes.lock();
        if !nodes.iter().all(|node| is_listed(&node.address())) {
            // The address in `url` may be another name of the same broker.
            let seeds = kafka_metadata(&self.kafka).bootstrap_servers();
            let known = nodes.iter().map(BrokerInfo::address);
            let known = known.chain(seeds.iter().map(String::as_str));
            for address in known.filter(|address| !is_listed(address)) {
                self.disconnect(address);
            }
        }
        *nodes = listed;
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
