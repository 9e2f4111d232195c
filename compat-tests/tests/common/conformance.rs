//! Runs all cases concurrently on one gateway. Each case has its own topics and client IDs.

use std::net::SocketAddr;

use weida_mqtt::codec::{Ack, Packet, Publish, QoS, ReasonCode, Version};
use weida_mqtt::testing::{Client, ConnectOptions, message};
use weida_testkit::{Gateway, NatsServer, NatsVersion};

pub(crate) struct TestGateway {
    pub(crate) addr: SocketAddr,
    _gateway: Gateway,
    _nats: Option<NatsServer>,
}

impl TestGateway {
    /// Starts a gateway with `conformance.toml`, overriding only its ports and data directory.
    /// `WEIDA_CLUSTER` makes it the active gateway of a cluster.
    pub(crate) async fn start() -> Self {
        let mut config = include_str!("../../conformance.toml").to_owned();
        let mut nats = None;
        if std::env::var_os("WEIDA_CLUSTER").is_some() {
            let url = nats
                .insert(NatsServer::start(NatsVersion::Current).await)
                .url();
            config += &format!(
                "[cluster]\nname = 'c'\nbroker = 'nats'\nreplicas = 1\n\
                     bind = '127.0.0.1:0'\n[[broker]]\nname = 'nats'\nurl = '{url}'\n"
            );
        }
        let gateway = Gateway::builder()
            .config(&config)
            .env("WEIDA_GATEWAY__GATEWAY__DATA_DIR", "data")
            .env("WEIDA_GATEWAY__ADMIN__BIND", "127.0.0.1:0")
            .env("WEIDA_GATEWAY__LISTENER__MQTT__BIND", "127.0.0.1:0")
            .start()
            .await;
        Self {
            addr: gateway.mqtt_address(),
            _gateway: gateway,
            _nats: nats,
        }
    }
}

/// The context of one test case.
pub(crate) struct TestCase<'a> {
    pub(crate) gateway: &'a TestGateway,
    pub(crate) version: Version,
    /// The prefix of the case's topics and client IDs.
    pub(crate) name: &'static str,
}

impl TestCase<'_> {
    pub(crate) fn options(&self, name: &str) -> ConnectOptions {
        ConnectOptions::new(self.version, &format!("{}-{name}", self.name))
    }

    pub(crate) async fn client(&self, name: &str) -> Client {
        self.client_with(self.options(name)).await
    }

    pub(crate) async fn client_with(&self, options: ConnectOptions) -> Client {
        Client::connect(self.gateway.addr, options).await
    }

    /// Returns a topic or filter with the case's prefix.
    pub(crate) fn topic(&self, rest: &str) -> String {
        format!("{}/{rest}", self.name)
    }
}

/// Publishes a message and completes its acknowledgement flow.
pub(crate) async fn publish(client: &mut Client, topic: &str, payload: &str, qos: QoS) {
    publish_with(client, message(topic, payload.as_bytes(), qos)).await;
}

pub(crate) async fn publish_with(client: &mut Client, publish: Publish) {
    let qos = publish.qos;
    let id = client.publish_with(publish).await;
    match (qos, id) {
        (QoS::AtMostOnce, _) => {}
        (QoS::AtLeastOnce, id) => assert_eq!(Some(client.puback().await.0), id),
        (QoS::ExactlyOnce, id) => {
            let (received, reason) = client.pubrec().await;
            assert_eq!(Some(received), id);
            assert!(!reason.is_error(), "{reason:?}");
            assert_eq!(client.release(received).await, ReasonCode::Success);
        }
    }
}

/// Receives and acknowledges the next message. PUBRELs for earlier messages are completed on the
/// way.
pub(crate) async fn receive(client: &mut Client) -> Publish {
    loop {
        let publish = match client.next().await {
            Some(Packet::Publish(publish)) => publish,
            Some(Packet::PubRel(ack)) => {
                client.send(&Packet::PubComp(ack)).await;
                continue;
            }
            other => panic!("expected PUBLISH, got {other:?}"),
        };
        match (publish.qos, publish.packet_id) {
            (QoS::ExactlyOnce, Some(id)) => {
                let ack = Ack::new(id, ReasonCode::Success);
                client.send(&Packet::PubRec(ack)).await;
            }
            _ => client.acknowledge(&publish).await,
        }
        return publish;
    }
}

/// Returns the payloads of all messages before the one with the payload `end`.
pub(crate) async fn receive_until_end(client: &mut Client) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        let text = String::from_utf8(receive(client).await.payload.to_vec()).unwrap();
        if text == "end" {
            return texts;
        }
        texts.push(text);
    }
}

/// Runs cases concurrently. A failure names its case and does not stop the others.
macro_rules! run_cases {
    ($gateway:expr, $version:expr, $($module:ident: [$($case:ident),* $(,)?]),*) => {{
        let mut running = Vec::new();
        $($(running.push({
            let context = $crate::common::conformance::TestCase {
                gateway: &$gateway,
                version: $version,
                name: stringify!($case),
            };
            let case = async move { $module::$case(&context).await };
            let caught = std::panic::AssertUnwindSafe(case);
            let caught = futures_util::FutureExt::catch_unwind(caught);
            let named = async move { caught.await.is_err().then_some(stringify!($case)) };
            futures_util::FutureExt::boxed_local(named)
        });)*)*
        let ended = futures_util::future::join_all(running).await;
        let failed: Vec<&str> = ended.into_iter().flatten().collect();
        assert!(failed.is_empty(), "{failed:?} in {:?}", $version);
    }};
}
pub(crate) use run_cases;

/// Returns options for a session that outlives its connection by at least an hour.
pub(crate) fn persistent(case: &TestCase<'_>, name: &str) -> ConnectOptions {
    let options = case.options(name).not_clean();
    match case.version {
        Version::V5 => options.expiry(3600),
        Version::V311 => options,
    }
}

pub(crate) fn resumed(client: &Client) -> bool {
    client.connack.as_ref().unwrap().session_present
}

pub(crate) fn retained(topic: &str, payload: &str) -> Publish {
    let mut publish = message(topic, payload.as_bytes(), QoS::AtLeastOnce);
    publish.retain = true;
    publish
}
