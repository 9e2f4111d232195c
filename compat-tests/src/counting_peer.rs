//! A weida destination that records the numbered messages it receives.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::task::JoinSet;
use weida::{ClientTrust, Fingerprint, Identity, Runtime, RuntimeConfig, ServerTls};
use weida_testkit::free_address;

/// Reports a payload of `bytes` as accepted, if its sender requested a report and is still there.
pub async fn report_accepted(reporter: Option<weida::Reporter>, bytes: usize) {
    if let Some(mut reporter) = reporter {
        let accepted = weida::Acknowledgement::Accepted.into();
        if reporter.report(accepted, bytes as u64).await.is_ok() {
            drop(reporter.finish().await);
        }
    }
}

/// A weida puller that counts the messages it receives.
#[derive(Debug)]
pub struct Peer {
    seen: Arc<Mutex<BTreeMap<u32, u32>>>,
    order: Arc<Mutex<Vec<u32>>>,
    /// The QUIC address.
    pub address: std::net::SocketAddr,
    /// The fingerprint of the peer's key.
    pub fingerprint: String,
    _runtime: Runtime,
    listener: weida::Listener,
    tls: ServerTls,
    binding: weida::Binding,
    _reading: JoinSet<()>,
}

impl Peer {
    /// Starts a peer that acknowledges every message at `/readings`.
    pub async fn start() -> Self {
        Self::start_withholding(BTreeSet::new()).await
    }

    /// Starts a peer that sends no acknowledgement report for the first copy of each of these
    /// numbers.
    pub async fn start_withholding(mut numbers: BTreeSet<u32>) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/readings").unwrap();
        let identity = Identity::generate().unwrap();
        let fingerprint = identity.fingerprint().unwrap().to_string();
        // Require a client key, so that the gateway's connection can be found and closed.
        let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
        let binding = listener
            .bind_quic(free_address(), tls.clone())
            .await
            .unwrap();
        let seen = Arc::new(Mutex::new(BTreeMap::new()));
        let counted = seen.clone();
        let order = Arc::new(Mutex::new(Vec::new()));
        let ordered = Arc::clone(&order);
        let mut reading = JoinSet::new();
        reading.spawn(async move {
            let mut withheld = Vec::new();
            while let Ok(transfer) = puller.recv().await {
                assert_eq!(transfer.meta().topic.as_deref(), Some("plant.7.count"));
                let reporter = transfer.reporter();
                // Skip transfers that were aborted.
                if let Ok(body) = transfer.collect(64).await {
                    let number = std::str::from_utf8(&body).unwrap().parse().unwrap();
                    ordered.lock().unwrap().push(number);
                    *counted.lock().unwrap().entry(number).or_default() += 1;
                    if numbers.remove(&number) {
                        withheld.push(reporter)
                    } else {
                        report_accepted(reporter, body.len()).await
                    }
                }
            }
        });
        Self {
            seen,
            order,
            address: binding.local_addr(),
            fingerprint,
            _runtime: runtime,
            listener,
            tls,
            binding,
            _reading: reading,
        }
    }

    /// Closes the connections of the peer with this key, and returns their number.
    pub fn disconnect(&self, peer: &str) -> usize {
        self.binding
            .disconnect(peer.parse::<Fingerprint>().unwrap())
    }

    /// Closes the binding and its connections.
    pub async fn stop(&self) {
        self.binding.close().await;
    }

    /// Binds the same address again, with the same key.
    pub async fn restart(&mut self) {
        let binding = self.listener.bind_quic(self.address, self.tls.clone());
        self.binding = binding.await.unwrap();
    }

    /// Returns the received numbers in order.
    pub fn order(&self) -> Vec<u32> {
        self.order.lock().unwrap().clone()
    }

    /// Returns how often each number was received.
    pub fn seen(&self) -> BTreeMap<u32, u32> {
        self.seen.lock().unwrap().clone()
    }

    /// Returns how many different numbers were received.
    pub fn distinct(&self) -> usize {
        self.seen.lock().unwrap().len()
    }
}
