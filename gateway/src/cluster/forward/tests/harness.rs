//! Shards without components. The tests act as the listener and as the destination.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{copy_bidirectional, duplex};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::AnyAdapter;
use weida_bridge::cluster::{Channel, Shard, ShardDialer, ShardNetwork};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{
    Ack, BoxFuture, ConnectionState, Counters, Delivery, Envelope, Outcome, Principal, SessionRef,
    SinkHandle, SourceHandle, Topic, WEIDA,
};
use weida_core::Fingerprint;

use crate::cluster::shards::shard_process;
use crate::config::{Config, ConfigInput, load_text};
use crate::monitor::GatewayState;
use crate::route::RouteHandle;
use crate::route::registry::RouteRegistry;
use crate::route::tests::TestBroker;
use crate::storage::Persistence;
use crate::storage::tests::FaultyStore;
use crate::topology::drain::DrainReport;
use crate::topology::{Topology, TopologyContext};

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// Returns a configuration with the route `r`, which has `keys`.
pub(super) fn config(keys: &str, is_forwarded: bool) -> Config {
    routes(&[("r", "*")], keys, is_forwarded)
}

/// Returns a configuration with a route for each name and topic. All of them have `keys`.
pub(super) fn routes(routes: &[(&str, &str)], keys: &str, is_forwarded: bool) -> Config {
    let mut text = r#"
        gateway.data_dir = "data"
        broker = [{ name = "a", url = "test://a" }, { name = "b", url = "test://b" }]
        "#
    .to_owned();
    for (name, topic) in routes {
        text += &format!(
            r#"
            [[route]]
            name = "{name}"
            from = {{ broker = "a", topic = "{topic}" }}
            to.broker = "b"
            {keys}
            "#
        );
    }
    let input = ConfigInput {
        adapters: vec![AnyAdapter::new::<TestBroker>()],
        ..ConfigInput::default()
    };
    let mut config = load_text(&input, text).unwrap().0;
    config.components.clear();
    for route in &mut config.routes {
        route.is_forwarded = is_forwarded;
    }
    config
}

/// Connects the other shards to shard 0, over channels that a test can break.
#[derive(Debug)]
pub(super) struct Link {
    primary: Arc<ShardNetwork>,
    relays: Mutex<(JoinSet<()>, CancellationToken)>,
}

impl Link {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            primary: ShardNetwork::new(3),
            relays: Mutex::default(),
        })
    }

    /// Breaks all channels. Shard 0 notices that only after the other shard has reconnected.
    pub(super) fn cut(&self) {
        std::mem::take(&mut self.relays.lock().1).cancel();
    }
}

impl ShardDialer for Link {
    fn dial<'a>(&'a self, shard: usize, service: &'a str) -> BoxFuture<'a, Option<Channel>> {
        Box::pin(async move {
            self.primary.service(shard, service)?;
            let mut far = self.primary.connect(shard, service).await;
            let (ours, mut near) = duplex(256);
            let mut relays = self.relays.lock();
            let cut = relays.1.clone();
            relays.0.spawn(async move {
                let relayed = cut.run_until_cancelled(copy_bidirectional(&mut near, &mut far));
                if relayed.await.is_none() {
                    drop(near);
                    sleep(SECOND * 3).await;
                }
            });
            Some(Box::new(ours) as Channel)
        })
    }
}

/// One ownership of a shard. Dropping it is a crash.
pub(super) struct TestShard {
    topology: Topology,
    pub(super) state: Arc<GatewayState>,
}

impl TestShard {
    pub(super) async fn start(link: &Arc<Link>, index: usize, config: Config) -> Self {
        Self::start_with(link, Shard { index, epoch: 1 }, config, &FaultyStore::new()).await
    }

    pub(super) async fn start_with(
        link: &Arc<Link>,
        shard: Shard,
        config: Config,
        disk: &FaultyStore,
    ) -> Self {
        let mut network = Arc::clone(&link.primary);
        if shard.index > 0 {
            network = ShardNetwork::new(3);
            network.set_dialer(Arc::<Link>::clone(link));
        }
        let shard = Some(shard);
        let key = Fingerprint::of_spki(&[1]);
        let state = GatewayState::new("test".into(), key, MetricsScope::default());
        let persistence = Persistence::load(disk.store(), CancellationToken::new());
        let mut process = shard_process(Some(network), shard);
        process.store = Some(disk.store());
        let cx = TopologyContext {
            process: Arc::new(process),
            state: Arc::clone(&state),
            persistence: Some(Arc::new(persistence.await.unwrap())),
            tracer: Arc::default(),
            inherited: BTreeMap::new(),
            failed: CancellationToken::new(),
        };
        let topology = Topology::new(&config, cx);
        let mut started = Self { topology, state };
        started.reload(config).await;
        started
    }

    pub(super) async fn reload(&mut self, config: Config) {
        let planner = self.topology.planner();
        let prepared = spawn_blocking(move || planner.prepare(&Arc::new(config)));
        self.topology.commit(prepared.await.unwrap().unwrap()).await;
    }

    pub(super) async fn drain(self) -> DrainReport {
        let (shutdown, abort) = (self.topology.into_shutdown(), CancellationToken::new());
        shutdown.run(SECOND * 20, &abort).await
    }

    pub(super) fn registry(&self) -> &RouteRegistry {
        &self.topology.routes
    }

    pub(super) fn route(&self) -> Arc<RouteHandle> {
        self.route_at(0)
    }

    pub(super) fn route_at(&self, index: usize) -> Arc<RouteHandle> {
        Arc::clone(&self.topology.routes.active().all()[index])
    }

    pub(super) fn source(&self) -> SourceHandle {
        self.route().ends().source()
    }

    /// Connects the destination.
    pub(super) fn sink(&self) -> SinkHandle {
        self.sink_at(0)
    }

    pub(super) fn sink_at(&self, index: usize) -> SinkHandle {
        let sink = self.route_at(index).ends().sink().unwrap();
        sink.set_state(ConnectionState::Connected);
        sink
    }

    pub(super) fn counters(&self) -> Counters {
        self.route().engine().counters()
    }
}

/// Returns a client's at-least-once message, whose topic is the client ID.
pub(super) fn message(client: &str, number: u64) -> Envelope {
    let topic = Topic::new(&WEIDA, client);
    let mut envelope = Envelope::new(topic, number.to_string().into(), Instant::now());
    envelope.redeliverable = true;
    envelope.session = Some(Arc::new(SessionRef {
        adapter: "store",
        listener: "edge".into(),
        principal: Some(Principal::user("ann")),
        client_id: client.into(),
        address: Some("192.0.2.1:7".into()),
    }));
    envelope
}

pub(super) fn at_most_once(number: u64) -> Envelope {
    Envelope {
        at_most_once: true,
        redeliverable: false,
        ..message("c", number)
    }
}

pub(super) fn number(delivery: &Delivery) -> u64 {
    let payload = str::from_utf8(&delivery.envelope.payload);
    payload.unwrap().parse().unwrap()
}

/// Returns the acknowledgements that arrive until there is a pause.
pub(super) async fn acks(source: &mut SourceHandle) -> Vec<Ack> {
    let mut acks = Vec::new();
    while timeout(SECOND, source.acks(&mut acks)).await.is_ok() {}
    acks
}

/// Confirms messages until there is a pause, and returns their numbers.
pub(super) async fn deliver(sink: &mut SinkHandle) -> Vec<u64> {
    let (mut batch, mut numbers) = (Vec::new(), Vec::new());
    while let Ok(Some(_)) = timeout(SECOND * 3, sink.recv_many(&mut batch, 64)).await {
        numbers.extend(batch.iter().map(number));
        sink.complete(batch.drain(..).map(|sent| (sent.id, Outcome::Receipt)));
    }
    numbers
}
