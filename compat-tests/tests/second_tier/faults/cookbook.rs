//! Runs the fault tests on every recipe of `docs/cookbook.md` that has a route, and on the first
//! example of `docs/guides/sites.md`, with only their addresses, logins and TLS changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::json;
use weida::ServerTls;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_compat_tests::report;
use weida_testkit::{NatsServer, NatsVersion, bin, free_address, run_command};
use weida_zmq::{Security, curve_keypair, z85};

use crate::faults::consumer::{Consumer, jetstream};
use crate::faults::deployment::Deployment;
use crate::faults::driver;
use crate::faults::flow::Guarantee::{AtLeastOnce, AtMostOnce};
use crate::faults::flow::MessageSeries;
use crate::faults::producer::{LOGIN, Producer};
use crate::faults::site::Site;

/// The title under which the example of the sites guide runs from the site to the hub.
const SITE_READINGS: &str = "Send readings to a hub";
/// The title under which it runs from the hub to the site.
const SITE_COMMANDS: &str = "Send commands to a site";

/// The brokers that all recipes share.
#[derive(Clone, Copy)]
struct Servers {
    nats: SocketAddr,
    rabbit: SocketAddr,
}

/// A recipe that is ready to run.
struct Recipe {
    deployment: Deployment,
    /// The address of each listener and broker, by its name in the recipe.
    addresses: BTreeMap<String, SocketAddr>,
    /// The bind address and TLS identity of the plain weida peer.
    peer: Option<(SocketAddr, ServerTls)>,
    hub_url: Option<String>,
}

impl Recipe {
    /// Sets up one gateway for each configuration. The first one may connect to the second.
    async fn new(configs: &[&str], servers: Servers) -> Self {
        let mut recipe = Self {
            deployment: Deployment::new(),
            addresses: BTreeMap::new(),
            peer: None,
            hub_url: None,
        };
        for name in &["gateway", "hub"][..configs.len()] {
            let gateway = Site::new(recipe.deployment.dir.path(), name);
            gateway.write_file("rabbitmq.password", "guest");
            gateway.write_file("nats.password", "unused");
            gateway.write_file("webhook.token", "unused");
            recipe.deployment.gateways.push(gateway);
        }
        for (index, config) in configs.iter().enumerate().rev() {
            let config = recipe.localize(config, servers).await;
            recipe.deployment.gateways[index].configure(&config);
        }
        recipe
    }

    /// Replaces the addresses, keys and logins of a configuration with those of the test.
    async fn localize(&mut self, config: &str, servers: Servers) -> String {
        let mut name = "";
        let mut protocol = "";
        let mut lines = Vec::new();
        for line in config.lines() {
            let key = line.split(' ').next().unwrap();
            let value = line.split('"').nth(1).unwrap_or_default();
            lines.push(match key {
                "name" | "protocol" => {
                    *(if key == "name" {
                        &mut name
                    } else {
                        &mut protocol
                    }) = value;
                    line.to_owned()
                }
                "tls" => continue,
                "username" if protocol == "amqp" => "username = 'guest'".to_owned(),
                "bind" => {
                    let address = free_address();
                    self.addresses.insert(name.to_owned(), address);
                    let scheme = if protocol == "zmq" { "tcp://" } else { "" };
                    format!("bind = '{scheme}{address}'")
                }
                "url" => {
                    let scheme = value.split_once("://").unwrap().0;
                    let address;
                    (protocol, address) = match scheme {
                        "mqtt" | "mqtts" => ("mqtt", self.deployment.mosquitto(name).await),
                        "nats" | "tls" => ("nats", servers.nats),
                        "amqp" | "amqps" => ("amqp", servers.rabbit),
                        "tcp" => ("tcp", free_address()),
                        "http" | "https" => ("http", free_address()),
                        _ => panic!("no broker for {scheme}"),
                    };
                    self.addresses.insert(name.to_owned(), address);
                    let proxy = self.deployment.tcp_proxy(name, address).await;
                    format!("url = '{protocol}://{proxy}'")
                }
                "principals" if value.starts_with("peer:sha256:") => {
                    format!(
                        "principals = ['peer:{}']",
                        self.deployment.gateways[0].fingerprint
                    )
                }
                "from" | "to" if value.starts_with("weida://") => {
                    let path = value.splitn(4, '/').last().unwrap();
                    line.replace(value, &format!("{}/{path}", self.remote_url().await))
                }
                _ => line.to_owned(),
            });
        }
        // The guide adds this entry with `sites add`.
        if config.contains("group:sites") {
            let key = &self.deployment.gateways[0].fingerprint;
            lines.push(format!(
                "[[peer]]\nname = 'site-7'\nkey = '{key}'\ngroups = ['sites']"
            ));
        }
        lines.join("\n")
    }

    /// Returns the URL of the second gateway, or else that of a plain weida peer.
    async fn remote_url(&mut self) -> String {
        if let Some(url) = &self.hub_url {
            return url.clone();
        }
        if let Some(hub) = self.deployment.gateways.get(1) {
            let key = hub.fingerprint.clone();
            let url = self
                .deployment
                .weida_proxy("hub", &key, self.addresses["sites"])
                .await;
            self.hub_url = Some(url.clone());
            return url;
        }
        let (url, address, tls) = self.deployment.weida_peer("peer").await;
        self.peer = Some((address, tls));
        url
    }

    /// Starts the producers and consumers that the recipe's text describes.
    async fn add_clients(self, title: &str) -> Deployment {
        let Self {
            mut deployment,
            addresses,
            peer,
            ..
        } = self;
        let gateway = &deployment.gateways[0];
        let address_of = |name: &str| addresses[name];
        let url = |path: &str| {
            format!(
                "weida://{}@{}{path}",
                gateway.fingerprint,
                address_of("weida")
            )
        };
        let reading = |broker: &str| Producer::Mqtt(address_of(broker), "plant/7/temp".to_owned());
        let flow = |guarantee| MessageSeries::new("flow", guarantee);
        let (flow, producer, consumer) = match title {
            "Publish MQTT topics to weida subscribers" => (
                flow(AtMostOnce).unordered(),
                reading("mosquitto"),
                Consumer::Subscribe(url("/readings")),
            ),
            "Bridge Mosquitto to RabbitMQ through outages" => (
                flow(AtLeastOnce),
                reading("mosquitto"),
                Consumer::Queue(address_of("rabbitmq"), "plant"),
            ),
            "Send confirmed commands from weida to MQTT devices" => (
                flow(AtLeastOnce),
                Producer::Push(url("/commands")),
                Consumer::Mqtt(address_of("devices"), "cmd/#"),
            ),
            "Publish a weida feed to ZeroMQ with access control" => {
                let (server_secret, server) = curve_keypair();
                let (secret, key) = curve_keypair();
                gateway.write_file("curve.key", &z85::encode(server_secret.as_bytes()).unwrap());
                gateway.write_file("curve.allowed", &z85::encode(&key.0).unwrap());
                let (address, tls) = peer.unwrap();
                let security = Security::CurveClient { secret, server };
                (
                    flow(AtMostOnce).unordered(),
                    Producer::Publish(address, tls, "/prices", "prices.public.gold"),
                    Consumer::Zmq(address_of("feed"), security, "prices.public."),
                )
            }
            SITE_READINGS => (
                flow(AtLeastOnce),
                reading("site"),
                Consumer::MqttSession(address_of("centre"), "sites/site-7/#"),
            ),
            "Send a weida request to a device" => (
                flow(AtMostOnce),
                Producer::Request(url("/devices")),
                Consumer::Mqtt(address_of("devices"), "ask/#"),
            ),
            "Inspect and replay dead letters" => (
                flow(AtLeastOnce),
                Producer::Mqtt(address_of("shop"), "orders/1".to_owned()),
                Consumer::MqttSession(address_of("warehouse"), "orders/#"),
            ),
            "Send commands from NATS to MQTT devices" => (
                flow(AtLeastOnce),
                Producer::Stream(address_of("nats"), "cmd.7.open".to_owned()),
                Consumer::Mqtt(address_of("devices"), "cmd/#"),
            ),
            "Process a RabbitMQ queue with a weida worker" => {
                let (address, tls) = peer.unwrap();
                let producer = Producer::Queue(address_of("rabbitmq"), "orders".to_owned());
                (
                    flow(AtLeastOnce).unordered(),
                    producer,
                    Consumer::Pull(address, tls, "/orders"),
                )
            }
            "Store messages from AMQP 1.0 clients in a NATS stream" => {
                add_user(gateway).await;
                let producer = Producer::Link(address_of("amqp"), "/uploads".to_owned(), true);
                (
                    flow(AtLeastOnce),
                    producer,
                    Consumer::Stream(address_of("nats"), "UPLOADS", Arc::default()),
                )
            }
            "Connect ZeroMQ scripts to an MQTT broker" => {
                deployment.spawn_producer(
                    MessageSeries::new("script", AtMostOnce),
                    Producer::Zmq(address_of("script"), "script.temp"),
                );
                deployment.spawn_broker_consumer(
                    "broker",
                    Consumer::Mqtt(address_of("mosquitto"), "script/#"),
                );
                (
                    flow(AtMostOnce),
                    reading("mosquitto"),
                    Consumer::Zmq(address_of("feed"), Security::Null, ""),
                )
            }
            "Call a webhook" | "Protect a slow destination" => (
                flow(AtLeastOnce),
                reading("mosquitto"),
                Consumer::Http(address_of("hook")),
            ),
            "Publish the answers of a service" => {
                let service = Consumer::Echo(address_of("service"));
                deployment.spawn_gateway_consumer("service", service);
                (
                    flow(AtLeastOnce),
                    reading("mosquitto"),
                    Consumer::MqttSession(address_of("mosquitto"), "scores/7/temp"),
                )
            }
            "Publish to MQTT over HTTP" => {
                add_user(gateway).await;
                (
                    flow(AtLeastOnce),
                    Producer::Http(address_of("web"), format!("/plant/{}/temp", LOGIN.0)),
                    Consumer::MqttSession(address_of("mosquitto"), "plant/#"),
                )
            }
            SITE_COMMANDS => {
                deployment.kills_all_in_outage = true;
                (
                    flow(AtLeastOnce),
                    Producer::Mqtt(address_of("centre"), "commands/site-7/valve".to_owned()),
                    Consumer::MqttSession(address_of("site"), "cmd/#"),
                )
            }
            _ => panic!("recipe '{title}' needs a producer and a consumer in this test"),
        };
        deployment.spawn_producer(flow, producer);
        match title {
            "Bridge Mosquitto to RabbitMQ through outages"
            | SITE_READINGS
            | "Inspect and replay dead letters"
            | "Store messages from AMQP 1.0 clients in a NATS stream"
            | "Publish to MQTT over HTTP"
            | "Publish the answers of a service"
            | SITE_COMMANDS => deployment.spawn_broker_consumer("broker", consumer),
            _ => deployment.spawn_gateway_consumer("consumer", consumer),
        }
        deployment
    }
}

/// Creates the password file of a gateway, with [`LOGIN`].
async fn add_user(gateway: &Site) {
    let file = gateway.dir.join("passwd");
    let (user, password) = LOGIN;
    let arguments = ["passwd", "--file", file.to_str().unwrap(), "set", user];
    let program = bin("weida-gateway").unwrap();
    let (code, _, stderr) = run_command(program, &arguments, password.as_bytes()).await;
    assert_eq!(code, Some(0), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_recipe_keeps_its_guarantees_under_faults() {
    let (nats, rabbit) = tokio::join!(NatsServer::start(NatsVersion::Current), Rabbit::start());
    let servers = Servers {
        nats: ([127, 0, 0, 1], nats.port).into(),
        rabbit: ([127, 0, 0, 1], rabbit.port).into(),
    };
    let nats_client = async_nats::connect(nats.url()).await.unwrap();
    let stream = json!({ "name": "UPLOADS", "subjects": ["uploads.>"] });
    jetstream(&nats_client, "STREAM.CREATE.UPLOADS", stream)
        .await
        .unwrap();
    let rabbit_client = rabbit.client().await;
    for queue in ["plant", "orders"] {
        rabbit_client.queue(queue).await;
    }

    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cookbook.md");
    let page = std::fs::read_to_string(page).unwrap();
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/sites.md");
    let guide = std::fs::read_to_string(guide).unwrap();
    let example = guide.split("\n## ").nth(1).unwrap();
    let page = format!("{page}\n## {SITE_READINGS}\n{example}\n## {SITE_COMMANDS}\n{example}");
    let seed = driver::seed();
    let only = std::env::var("WEIDA_RECIPE").ok();
    let mut runs = Vec::new();
    for section in page
        .split("\n## ")
        .filter(|text| text.contains("[[route]]"))
        // `compat-tests/tests/second_tier/kafka/routes.rs` runs these.
        .filter(|text| !text.contains("kafka.example"))
        // `compat-tests/tests/second_tier/postgres/setup.rs` runs these.
        .filter(|text| !text.contains("postgres.example"))
        // These need JSON payloads. `gateway/tests/integration/config/expressions.rs` runs them.
        .filter(|text| !text.contains("weida-gateway routes test"))
        // This one needs Protocol Buffers. `gateway/tests/integration/cli/route_test.rs` runs it.
        .filter(|text| !text.contains("descriptor_file"))
        // This one needs JSON too. `gateway/tests/integration/running/polling.rs` runs it.
        .filter(|text| !text.contains("inventory.example"))
        // These forward only some messages. `gateway/tests/integration/running/report.rs` runs them.
        .filter(|text| !text.contains("report.every") && !text.contains("on_change"))
        // `gateway/tests/integration/running/files.rs` runs this one.
        .filter(|text| !text.contains("file:///"))
        // `gateway/tests/integration/running/variables.rs` runs this one.
        .filter(|text| !text.contains("${SITE_ID}"))
        // `compat-tests/tests/second_tier/java/brokers.rs` runs these.
        .filter(|text| !text.contains("artemis.example"))
        // `compat-tests/tests/second_tier/scenario/home_assistant.rs` runs this one.
        .filter(|text| !text.contains("zigbee.example"))
        // `compat-tests/tests/first_tier/gateway/examples.rs` runs this one.
        .filter(|text| !text.contains("#[tokio::main]"))
        // `compat-tests/tests/second_tier/http.rs` runs these.
        .filter(|text| {
            let hosts = [
                "influxdb.example",
                "elasticsearch.example",
                "proxy.example",
                "weather.example",
            ];
            !hosts.iter().any(|host| text.contains(host))
        })
    {
        let (title, _) = section.split_once('\n').unwrap();
        if only.as_ref().is_some_and(|only| only != title) {
            continue;
        }
        let blocks = section.split("```toml\n").skip(1);
        let configs: Vec<_> = blocks
            .map(|rest| rest.split_once("```").unwrap().0)
            .collect();
        let recipe = Recipe::new(&configs, servers).await;
        let deployment = recipe.add_clients(title).await;
        runs.push(async move { (title, driver::run(deployment, None, seed, 1).await) });
    }
    assert!(!runs.is_empty(), "no recipe was found");
    let mut failures = Vec::new();
    for (title, result) in join_all(runs).await {
        match result {
            Ok(summary) => report(&format!("faults over recipe '{title}'"), &summary),
            Err(failure) => failures.push(format!("{failure} WEIDA_RECIPE='{title}'")),
        }
    }
    // The brokers would print their logs if they were dropped by the panic.
    drop((nats, rabbit));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
