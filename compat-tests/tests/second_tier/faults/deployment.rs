//! The gateways, network links and clients that faults are injected into.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida::{Identity, ServerTls};
use weida_testkit::{TcpRelay, UdpRelay, free_address};

use crate::faults::TestResult;
use crate::faults::broker::{Broker, Mosquitto};
use crate::faults::consumer::Consumer;
use crate::faults::driver::Fault;
use crate::faults::flow::{Flows, MessageSeries};
use crate::faults::producer::Producer;
use crate::faults::site::Site;

/// The one-way delay of a link. It keeps messages in flight long enough for faults to hit them.
const LATENCY: Duration = Duration::from_millis(10);
/// The time that a client waits before it reconnects.
const RECONNECT: Duration = Duration::from_millis(200);

/// A relay on a connection that a gateway opens.
pub(crate) enum Link {
    Tcp(TcpRelay),
    Udp(UdpRelay),
}

impl Link {
    /// Stalls all traffic, or resumes forwarding.
    pub(crate) fn set_stalled(&self, stalled: bool) {
        match self {
            Self::Tcp(relay) => relay.faults(|faults| faults.frozen = [stalled; 2]),
            Self::Udp(relay) => relay.faults(|faults| faults.frozen = [stalled; 2]),
        }
    }

    /// Silently discards all traffic, or resumes forwarding.
    pub(crate) fn set_silent(&self, silent: bool) {
        match self {
            Self::Tcp(relay) => {
                // A TCP connection cannot continue after bytes were discarded.
                if !silent {
                    relay.cut();
                }
                relay.faults(|faults| faults.blackholed = [silent; 2]);
            }
            Self::Udp(relay) => relay.faults(|faults| faults.blackholed = [silent; 2]),
        }
    }

    /// Limits the link to `rate` bytes a second, with a round trip of 80 ms. UDP also loses
    /// packets.
    pub(crate) fn slow_down(&self, rate: u64) {
        let delay = Duration::from_millis(40);
        match self {
            Self::Tcp(relay) => relay.faults(|faults| {
                faults.line_rate = Some(rate);
                faults.delay = delay;
            }),
            Self::Udp(relay) => relay.faults(|faults| {
                faults.bytes_per_second = Some(rate);
                faults.delay = delay;
                faults.loss = 0.015;
            }),
        }
    }

    /// Resets all TCP connections, or changes the UDP source port as a NAT does.
    pub(crate) fn cut(&self) {
        match self {
            Self::Tcp(relay) => relay.cut(),
            Self::Udp(relay) => relay.rebind(),
        }
    }
}

pub(crate) struct Deployment {
    pub(crate) flows: Flows,
    pub(crate) gateways: Vec<Site>,
    pub(crate) links: BTreeMap<String, Link>,
    /// Whether each consumer that the driver can disconnect is currently connected.
    pub(crate) presence: BTreeMap<String, watch::Sender<bool>>,
    /// Changes whenever a gateway has restarted.
    pub(crate) restarts: watch::Sender<()>,
    /// Whether the faults end with an outage of the link `hub` in which each gateway is killed.
    pub(crate) kills_all_in_outage: bool,
    /// The faults to inject instead of the usual ones.
    pub(crate) faults: Option<Vec<Fault>>,
    clients: JoinSet<()>,
    /// The brokers that may be restarted.
    pub(crate) brokers: BTreeMap<String, Broker>,
    pub(crate) dir: TempDir,
}

impl Deployment {
    pub(crate) fn new() -> Self {
        Self {
            flows: Flows::default(),
            gateways: Vec::new(),
            links: BTreeMap::new(),
            presence: BTreeMap::new(),
            restarts: watch::Sender::new(()),
            kills_all_in_outage: false,
            faults: None,
            clients: JoinSet::new(),
            brokers: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) async fn mosquitto(&mut self, name: &str) -> SocketAddr {
        let broker = Box::new(Mosquitto::start().await);
        let address = broker.address;
        self.brokers
            .insert(name.to_owned(), Broker::Mosquitto(broker));
        address
    }

    /// Returns an address that leads to `upstream` through a new fault-injecting proxy.
    pub(crate) async fn tcp_proxy(&mut self, name: &str, upstream: SocketAddr) -> SocketAddr {
        let relay = TcpRelay::start(upstream, 0).await.unwrap();
        relay.faults(|faults| faults.delay = LATENCY);
        let address = relay.addr();
        self.links.insert(name.to_owned(), Link::Tcp(relay));
        address
    }

    /// Returns a weida URL without a path that leads to `upstream` through a new fault-injecting proxy.
    pub(crate) async fn weida_proxy(
        &mut self,
        name: &str,
        key: &str,
        upstream: SocketAddr,
    ) -> String {
        let relay = UdpRelay::start(upstream, 0).await.unwrap();
        relay.faults(|faults| faults.delay = LATENCY);
        let url = format!("weida://{key}@{}", relay.addr());
        self.links.insert(name.to_owned(), Link::Udp(relay));
        url
    }

    /// Returns the URL of a plain weida peer, and the address and key that the peer has to use.
    pub(crate) async fn weida_peer(&mut self, name: &str) -> (String, SocketAddr, ServerTls) {
        let identity = Identity::generate().unwrap();
        let address = free_address();
        let key = identity.fingerprint().unwrap().to_string();
        let url = self.weida_proxy(name, &key, address).await;
        (url, address, ServerTls::new(identity))
    }

    /// Runs `producer` for `flow`, and restarts it after errors.
    pub(crate) fn spawn_producer(&mut self, flow: MessageSeries, producer: Producer) {
        let flow = Arc::new(flow);
        let flows = self.flows.clone();
        flows.insert(Arc::clone(&flow));
        let mut restarts = self.restarts.subscribe();
        self.clients.spawn(async move {
            loop {
                restarts.mark_unchanged();
                tokio::select! {
                    result = Box::pin(producer.run(&flow, &flows)) => {
                        flow.record().producer_error = result.err().map(|error| error.to_string());
                    }
                    _ = restarts.changed(), if producer.connects_over_quic() => {}
                }
                sleep(RECONNECT).await;
            }
        });
    }

    /// Runs a consumer at a broker for the whole test, and restarts it after errors.
    pub(crate) fn spawn_broker_consumer(&mut self, name: &str, consumer: Consumer) {
        let flows = self.flows.for_destination(name);
        self.clients.spawn(async move {
            loop {
                // Errors are expected: the broker is sometimes down.
                let _: TestResult = consumer.run(&flows, &CancellationToken::new()).await;
                sleep(RECONNECT).await;
            }
        });
    }

    /// Runs a consumer that connects to a gateway. It is connected only while `presence[name]` is
    /// true.
    pub(crate) fn spawn_gateway_consumer(&mut self, name: &str, consumer: Consumer) {
        let presence = self.presence.entry(name.to_owned());
        let mut present = presence
            .or_insert_with(|| watch::Sender::new(true))
            .subscribe();
        let flows = self.flows.for_destination(name);
        let mut restarts = self.restarts.subscribe();
        self.clients.spawn(async move {
            while present.wait_for(|present| *present).await.is_ok() {
                restarts.mark_unchanged();
                let stop = CancellationToken::new();
                let watch = async {
                    tokio::select! {
                        _ = present.changed() => {}
                        _ = restarts.changed(), if consumer.connects_over_quic() => {}
                    }
                    stop.cancel();
                    std::future::pending().await
                };
                // Errors are expected: the gateway is often down.
                tokio::select! {
                    _ = consumer.run(&flows, &stop) => {}
                    () = watch => {}
                }
                sleep(RECONNECT).await;
            }
        });
    }

    /// Returns an error if a client has panicked.
    pub(crate) fn check_clients(&mut self) -> TestResult {
        match self.clients.try_join_next() {
            Some(result) => Err(format!("a client ended: {result:?}").into()),
            None => Ok(()),
        }
    }
}
