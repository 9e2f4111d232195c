//! Sets up a site and a hub of each product, with a publisher and a subscriber.

use std::any::Any;
use std::sync::Arc;

use futures_util::StreamExt;
use rand::prelude::*;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::task::JoinSet;
use weida_compat_tests::bench_gateway;
use weida_testkit::raw_mqtt::{encode_string, packet};
use weida_testkit::{Gateway, NatsServer, NatsVersion, TIMEOUT, TestCa, free_address, mosquitto};

use crate::client::{self, ArrivalCounter};
use crate::harness::{BenchResult, Contender};

const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;

/// The hub listens at `bind`, and the site connects to `host`.
#[derive(Clone, Copy)]
pub(crate) struct HubAddress {
    pub(crate) bind: &'static str,
    pub(crate) host: &'static str,
    pub(crate) port: u16,
}

/// The paths of the hub's TLS files.
struct TlsFiles {
    ca: String,
    cert: String,
    key: String,
}

enum Publisher {
    Mqtt(OwnedWriteHalf),
    Nats(async_nats::Client),
}

/// A running site and hub.
pub(crate) struct Link {
    pub(crate) arrived: Arc<ArrivalCounter>,
    publisher: Publisher,
    rng: StdRng,
    sent: u64,
    tasks: JoinSet<()>,
    /// The servers and their files, which are removed on drop.
    servers: Vec<Box<dyn Any>>,
}

impl Link {
    pub(crate) async fn start(contender: Contender, hub: HubAddress) -> BenchResult<Self> {
        let dir = tempfile::tempdir()?;
        let authority = TestCa::new()?;
        let (cert, key) = authority.server(&[hub.host])?.write_to(dir.path(), "hub")?;
        let [ca, cert, key] =
            [authority.write_to(dir.path())?, cert, key].map(|path| path.display().to_string());
        let tls = TlsFiles { ca, cert, key };
        let mut link = match contender {
            Contender::Ours => Self::gateways(hub).await?,
            Contender::Reference => Self::leaf_node(hub, tls).await?,
            Contender::Third => Self::bridge(hub, tls).await?,
        };
        link.servers.push(Box::new(dir));
        Ok(link)
    }

    fn new(publisher: Publisher, servers: impl Any) -> Self {
        Self {
            arrived: Arc::default(),
            publisher,
            rng: StdRng::seed_from_u64(1),
            sent: 0,
            tasks: JoinSet::new(),
            servers: vec![Box::new(servers)],
        }
    }

    /// Starts Mosquitto at both ends, and also returns the ports at the site and at the hub.
    async fn brokers(site_settings: &str, hub_settings: &str) -> BenchResult<(Self, u16, u16)> {
        let dir = tempfile::tempdir()?;
        let [site, hub] = [(); 2].map(|()| free_address());
        let mut brokers = Vec::new();
        for (address, own) in [(hub, hub_settings), (site, site_settings)] {
            let shared =
                "allow_anonymous true\nmax_queued_messages 0\nmax_inflight_messages 1000\n";
            brokers
                .push(mosquitto::start(dir.path(), address.port(), &[shared, own].concat()).await);
        }
        let (acks, publisher) =
            client::connect(TcpStream::connect(site).await?, "device", true).await?;
        let (reading, writing) = client::subscriber(hub, "reader", true, 1).await?;
        let mut link = Self::new(Publisher::Mqtt(publisher), (brokers, dir));
        link.tasks
            .spawn(client::count_packets(acks, None, PUBACK, Arc::default()));
        link.tasks.spawn(client::count_packets(
            reading,
            Some(writing),
            PUBLISH,
            Arc::clone(&link.arrived),
        ));
        Ok((link, site.port(), hub.port()))
    }

    async fn gateways(HubAddress { bind, host, port }: HubAddress) -> BenchResult<Self> {
        let local = "set_tcp_nodelay true\n";
        let (mut link, site_broker, hub_broker) = Self::brokers(local, local).await?;
        let hub = gateway(&format!(
            "broker = [{{ name = 'local', url = 'mqtt://127.0.0.1:{hub_broker}' }}]
             listener = [{{ name = 'sites', protocol = 'weida', bind = '{bind}:{port}' }}]
             acl = [{{ principals = ['peer:*'], publish = ['/up'] }}]
             route = [{{ name = 'up', from.weida = '/up', to.broker = 'local' }}]"
        ))
        .await;
        let site = gateway(&format!(
            "broker = [{{ name = 'local', url = 'mqtt://127.0.0.1:{site_broker}' }}]
             [[route]]
             name = 'up'
             from = {{ broker = 'local', topic = 'plant/#' }}
             to.weida = 'weida://{}@{host}:{port}/up'
             overflow = 'spill'",
            hub.fingerprint
        ))
        .await;
        link.servers.insert(0, Box::new([site, hub]));
        Ok(link)
    }

    async fn bridge(
        HubAddress { bind, host, port }: HubAddress,
        TlsFiles { ca, cert, key }: TlsFiles,
    ) -> BenchResult<Self> {
        let site = format!(
            "connection hub\naddress {host}:{port}\nbridge_cafile {ca}\nnotifications false\n\
             topic plant/# out 1\n"
        );
        let hub = format!("listener {port} {bind}\ncertfile {cert}\nkeyfile {key}\n");
        Ok(Self::brokers(&site, &hub).await?.0)
    }

    /// The handshake timeouts are raised, as the NATS documentation advises for slow lines.
    async fn leaf_node(
        HubAddress { bind, host, port }: HubAddress,
        TlsFiles { ca, cert, key }: TlsFiles,
    ) -> BenchResult<Self> {
        let hub = format!(
            "jetstream: {{ domain: hub, store_dir: '{ca}.hub' }}
             leafnodes {{ listen: '{bind}:{port}', authorization {{ timeout: 20 }},
                          tls {{ cert_file: '{cert}', key_file: '{key}', timeout: 20 }} }}"
        );
        let site = format!(
            "jetstream: {{ domain: site, store_dir: '{ca}.site' }}
             leafnodes {{ remotes: [{{ url: 'tls://{host}:{port}', first_info_timeout: '20s',
                                       tls {{ ca_file: '{ca}', timeout: 20 }} }}] }}"
        );
        let hub = NatsServer::start_with(NatsVersion::Current, &hub).await;
        let site = NatsServer::start_with(NatsVersion::Current, &site).await;
        hub.process
            .wait_for_line("JetStream using domains", 2 * TIMEOUT)
            .await
            .ok_or("the leaf node has not connected")?;
        let publisher = async_nats::connect(site.url()).await?;
        let reader = async_nats::connect(hub.url()).await?;
        let original = json!({ "name": "plant", "subjects": ["plant.>"] });
        let copy = json!({
            "name": "plant",
            "sources": [{ "name": "plant", "external": { "api": "$JS.site.API" } }],
            "republish": { "src": "plant.>", "dest": "out.>" },
        });
        for (client, stream) in [(&publisher, original), (&reader, copy)] {
            client
                .request("$JS.API.STREAM.CREATE.plant", stream.to_string().into())
                .await?;
        }
        let mut messages = reader.subscribe("out.>").await?;
        let mut link = Self::new(Publisher::Nats(publisher), (reader, site, hub));
        let arrived = Arc::clone(&link.arrived);
        link.tasks.spawn(async move {
            while messages.next().await.is_some() {
                arrived.add(1);
            }
        });
        Ok(link)
    }

    /// Publishes readings of 50 sensors at the site.
    pub(crate) async fn send(&mut self, count: u64) -> BenchResult {
        for _ in 0..count {
            self.sent += 1;
            let sensor = self.sent % 50;
            let topic = format!("plant/line-{}/sensor-{sensor}/climate", sensor % 5);
            let reading = json!({
                "time": 1_800_000_000_000 + 20 * self.sent + self.rng.random_range(0..20),
                "sequence": self.sent,
                "temperature": f64::from(self.rng.random_range(1800..2600)) / 100.0,
                "humidity": f64::from(self.rng.random_range(300..600)) / 10.0,
                "status": "running",
            });
            let payload = reading.to_string().into_bytes();
            match &mut self.publisher {
                Publisher::Mqtt(stream) => {
                    let id = u16::try_from(self.sent)?.to_be_bytes().to_vec();
                    stream
                        .write_all(&packet(
                            0x32,
                            &[encode_string(&topic), id, payload].concat(),
                        ))
                        .await?;
                }
                Publisher::Nats(client) => {
                    client
                        .publish(topic.replace('/', "."), payload.into())
                        .await?
                }
            }
        }
        Ok(())
    }
}

pub(crate) async fn gateway(config: &str) -> Gateway {
    let config = format!("gateway.data_dir = 'data'\nadmin.bind = '127.0.0.1:0'\n{config}");
    Gateway::builder()
        .program(bench_gateway::program())
        .config(&config)
        .start()
        .await
}
