//! A weida destination that records the numbered messages it receives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::task::JoinSet;
use weida::{ClientTrust, Fingerprint, Identity, Runtime, RuntimeConfig, ServerTls};

/// Reports a payload of `bytes` as accepted, if its sender ordered a report.
pub(crate) async fn report_accepted(reporter: Option<weida::Reporter>, bytes: usize) {
    if let Some(mut reporter) = reporter {
        let accepted = weida::Acknowledgement::Accepted.into();
        reporter.report(accepted, bytes as u64).await.unwrap();
        reporter.finish().await.unwrap();
    }
}

/// A weida peer that counts what it gets.
pub(crate) struct Peer {
    seen: Arc<Mutex<BTreeMap<u32, u32>>>,
    order: Arc<Mutex<Vec<u32>>>,
    pub(crate) address: std::net::SocketAddr,
    pub(crate) fingerprint: String,
    _runtime: Runtime,
    listener: weida::Listener,
    tls: ServerTls,
    binding: weida::Binding,
    _reading: JoinSet<()>,
}

impl Peer {
    pub(crate) async fn start() -> Self {
        Self::start_withholding(BTreeSet::new()).await
    }

    /// Starts a peer that never reports the first copy of these numbers.
    pub(crate) async fn start_withholding(mut numbers: BTreeSet<u32>) -> Self {
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/readings").unwrap();
        let identity = Identity::generate().unwrap();
        let fingerprint = identity.fingerprint().unwrap().to_string();
        // The gateway proves its key, so that its connection can be found and cut.
        let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
        let binding = listener
            .bind_quic("127.0.0.1:0".parse().unwrap(), tls.clone())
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
                // A transfer that was cut is not a message.
                if let Ok(body) = transfer.collect(64).await {
                    let number = std::str::from_utf8(&body).unwrap().parse().unwrap();
                    ordered.lock().unwrap().push(number);
                    *counted.lock().unwrap().entry(number).or_default() += 1;
                    match numbers.remove(&number) {
                        true => withheld.push(reporter),
                        false => report_accepted(reporter, body.len()).await,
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

    /// Closes the connection of the peer that proved this key; how many there were.
    pub(crate) fn cut(&self, peer: &str) -> usize {
        self.binding
            .disconnect(peer.parse::<Fingerprint>().unwrap())
    }

    /// Is gone from its address, and says so to whoever is connected.
    pub(crate) async fn leave(&self) {
        self.binding.close().await;
    }

    /// Is at the same address again, with the same key.
    pub(crate) async fn come_back(&mut self) {
        let again = self.listener.bind_quic(self.address, self.tls.clone());
        self.binding = again.await.unwrap();
    }

    /// Every number in the order it came.
    pub(crate) fn order(&self) -> Vec<u32> {
        self.order.lock().unwrap().clone()
    }

    /// How often each number came.
    pub(crate) fn seen(&self) -> BTreeMap<u32, u32> {
        self.seen.lock().unwrap().clone()
    }

    pub(crate) fn distinct(&self) -> usize {
        self.seen.lock().unwrap().len()
    }
}
