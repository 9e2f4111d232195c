//! A gateway with weida queues, and the runtime's queue clients.

use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use weida::{
    Acknowledgement, ClientTls, ConsumerOptions, Error, Identity, Message, QueueConsumer,
    QueueProducer, ReconnectPolicy, Runtime, RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::free_address;

use crate::common::running::{BlockingGateway, MqttStream, TIMEOUT, wait_until};

pub(crate) const JOBS: &str = "[[route]]
name = 'jobs'
from = { weida = '/jobs' }
to = { weida = '/jobs', pattern = 'queue' }
";

/// A gateway with a weida listener that keeps its address across restarts, and a client runtime.
pub(crate) struct Hub {
    pub(crate) gateway: BlockingGateway,
    pub(crate) url: String,
    pub(crate) runtime: Runtime,
}

impl Hub {
    /// `tables` follows the keys of the weida listener.
    pub(crate) fn run(tables: &str) -> Self {
        Self::run_with(tables, |_| {})
    }

    /// Like [`run`](Self::run), and calls `prepare` before the start.
    pub(crate) fn run_with(tables: &str, prepare: impl FnOnce(&BlockingGateway)) -> Self {
        let identity = Identity::generate().unwrap();
        let address = free_address();
        let mut gateway = BlockingGateway::new(&format!(
            "[identity]\nkey_file = 'key'
            [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\npublish = ['*']\nsubscribe = ['*']
            [[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '{address}'\n{tables}"
        ));
        gateway.write("key", &identity.to_pem().unwrap());
        prepare(&gateway);
        gateway.start();
        let config = RuntimeConfig {
            reconnect: ReconnectPolicy {
                max: Duration::from_millis(200),
                ..ReconnectPolicy::default()
            },
            // A test ends by killing its gateway, which then acknowledges nothing.
            linger: Duration::ZERO,
            ..RuntimeConfig::default()
        };
        Self {
            gateway,
            url: format!("weida://{}@{address}", identity.fingerprint().unwrap()),
            runtime: Runtime::new(config).unwrap(),
        }
    }

    pub(crate) async fn producer(&self, path: &str) -> QueueProducer {
        let producer = self.runtime.queue_producer(new_peer());
        let url = format!("{}{path}", self.url);
        producer.connect(&url).await.unwrap();
        producer
    }

    pub(crate) async fn try_consumer(
        &self,
        tls: ClientTls,
        path: &str,
        name: Option<&str>,
    ) -> Result<QueueConsumer, Error> {
        let mut options = ConsumerOptions::default();
        options.durable_name = name.map(str::to_owned);
        let consumer = self.runtime.queue_consumer(tls, options);
        consumer.connect(&format!("{}{path}", self.url)).await?;
        Ok(consumer)
    }

    pub(crate) async fn consumer(&self, path: &str) -> QueueConsumer {
        self.try_consumer(new_peer(), path, None).await.unwrap()
    }

    /// Pushes a message, and waits until it is stored.
    pub(crate) async fn push(&self, path: &str, payload: &str) {
        let pusher = self.runtime.pusher(new_peer());
        let stored = Acknowledgement::Stored;
        let url = format!("{}{path}", self.url);
        pusher.connect(&url).await.unwrap();
        let meta = TransferMeta::default().with_report([stored.into()]);
        let mut transfer = pusher.open(meta.with_topic("t")).await.unwrap();
        let mut report = transfer.cursors().unwrap();
        transfer.write_all(payload.as_bytes()).await.unwrap();
        transfer.finish().unwrap();
        while report.offset(stored.into()).is_none() {
            timeout(TIMEOUT, report.changed()).await.unwrap().unwrap();
        }
    }

    pub(crate) fn queue(&self, index: usize) -> Value {
        self.gateway.get("queues")["items"][index].clone()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, field: &str, value: u64) {
        wait_until(|| self.queue(0)[field] == value);
    }

    pub(crate) fn key(&self) -> weida::Fingerprint {
        self.url.split(['/', '@']).nth(2).unwrap().parse().unwrap()
    }

    /// Publishes `21.5` as the MQTT client `press-7`, and waits for the PUBACK.
    pub(crate) fn publish_reading(&self) -> tokio::task::JoinHandle<()> {
        let listener = self.gateway.get("listeners/mqtt");
        let stream = std::net::TcpStream::connect(listener["address"].as_str().unwrap());
        tokio::task::spawn_blocking(|| {
            let mut client = MqttStream::new(stream.unwrap());
            client.connect("press-7");
            client.send(0x32, b"\0\x06v1.0/t\0\x01\x0021.5");
            client.receive(0x40);
        })
    }

    pub(crate) fn restart(&mut self) {
        self.gateway.stop();
        self.gateway.start();
    }
}

pub(crate) fn new_peer() -> ClientTls {
    ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap())
}

pub(crate) async fn expect(consumer: &QueueConsumer, payload: &str) -> Message {
    let message = timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap();
    assert_eq!(String::from_utf8_lossy(message.payload()), payload);
    message
}
