//! A gateway with a server for each of its brokers, and a record of all that can be seen from outside.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};

use futures_util::{FutureExt as _, StreamExt as _};
use regex::Regex;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use weida_mqtt::codec::{Packet, Publish, QoS, SubscribeOptions, SubscribeProperties};
use weida_mqtt::testing::{Client, ConnectOptions};
use weida_testkit::split::Cut;
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, TIMEOUT, TcpRelay, eventually_some, free_address,
    mosquitto,
};

use crate::common::attacks::listener::Login;
use crate::common::attacks::user::{TOKEN_KEY, User};
use crate::http::harness::serve;

/// The headers that name a connection, a route or one copy of a message.
const IGNORED_HEADERS: [&str; 6] = [
    "host",
    "content-length",
    "idempotency-key",
    "nats-msg-id",
    "weida-idempotency-keys",
    "weida-via",
];
/// The timestamps of InfluxDB's line protocol.
static VARYING: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\d{13,}").unwrap());

/// One form of a configuration. Clients of its listeners log in as `ann`, with a token.
pub(super) struct Site {
    pub(super) gateway: Gateway,
    servers: Servers,
    /// A publisher at each MQTT broker and listener.
    publishers: BTreeMap<String, Client>,
    subscribers: BTreeMap<String, Client>,
    token: String,
}

#[derive(Default)]
struct Servers {
    events: Arc<Mutex<Vec<String>>>,
    mqtt: BTreeMap<String, (SocketAddr, TcpRelay, Process)>,
    nats: Option<(async_nats::Client, async_nats::Subscriber, NatsServer)>,
    webhooks: Vec<JoinSet<()>>,
}

impl Servers {
    /// Starts a server of the kind that `url` names, and returns its URL.
    async fn start(&mut self, name: &str, url: &str, folder: &std::path::Path) -> String {
        if url.starts_with("mqtt") {
            let address = free_address();
            let settings = [mosquitto::ANONYMOUS, "set_tcp_nodelay true\n"].concat();
            let process = mosquitto::start(folder, address.port(), &settings).await;
            let line = TcpRelay::start(address, 0).await.unwrap();
            let url = format!("mqtt://{}", line.addr());
            self.mqtt.insert(name.into(), (address, line, process));
            return url;
        }
        if url.starts_with("nats") {
            let server = NatsServer::start(NatsVersion::Current).await;
            let url = server.url();
            let client = async_nats::connect(&url).await.unwrap();
            let subscriber = client.subscribe(">").await.unwrap();
            self.nats = Some((client, subscriber, server));
            return url;
        }
        let events = Arc::clone(&self.events);
        let name = name.to_owned();
        let (address, task) = serve(None, move |request| {
            let fields = request.headers().iter();
            let headers = show(fields.map(|(name, value)| (name.as_str(), value.as_bytes())));
            let head = format!("{name}: {} {}", request.method(), request.uri());
            // The size of a batch depends on timing.
            let lines = request.body().trim_end().split('\n');
            let lines = lines.map(|line| format!("{head} '{line}' {headers}"));
            events.lock().unwrap().extend(lines);
            let is_refused = request.body() == "refuse";
            let status = if is_refused { 400 } else { 200 };
            (status, String::new())
        })
        .await;
        self.webhooks.push(task);
        format!("http://{address}")
    }
}

impl Site {
    pub(super) async fn start(config: &str, cut: Option<Cut>) -> Self {
        let builder = Gateway::builder().grace(std::time::Duration::ZERO);
        builder.write("token.key", std::str::from_utf8(&TOKEN_KEY).unwrap());
        let settings = "gateway.data_dir = 'data'\nstore.min_free_disk = '0B'\n\
                        admin.bind = '127.0.0.1:0'\n";
        let mut config: toml::Table = [settings, config].concat().parse().unwrap();
        let mut servers = Servers::default();
        for broker in config["broker"].as_array_mut().unwrap() {
            let [name, url] = ["name", "url"].map(|key| broker[key].as_str().unwrap().to_owned());
            let url = Box::pin(servers.start(&name, &url, &builder.path(""))).await;
            let broker = broker.as_table_mut().unwrap();
            broker.retain(|key, _| key == "name" || key == "mqtt");
            broker.insert("url".into(), url.into());
        }
        let config = config.to_string();
        let config = cut.map(|cut| cut.apply(&config)).unwrap_or(config);
        // The builder would also apply `WEIDA_SPLIT`.
        std::fs::write(builder.path("gateway.toml"), config).unwrap();
        let credential = User::new("ann", true).credential();
        let mut site = Self {
            gateway: builder.start().await,
            servers,
            publishers: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            token: credential.password(Login::Token).to_owned(),
        };
        site.connect_clients().await;
        site
    }

    async fn connect_clients(&mut self) {
        let login = |id| ConnectOptions::v5(id).login("ann", &self.token);
        if self.gateway.mqtt_port != 0 {
            let device = Client::connect(self.gateway.mqtt_address(), login("publisher")).await;
            self.publishers.insert("devices".into(), device);
        }
        for (name, (address, ..)) in &self.servers.mqtt {
            let publisher = Client::connect(*address, login("publisher")).await;
            let mut subscriber = Client::connect(*address, login("subscriber")).await;
            let options = SubscribeOptions {
                retain_as_published: true,
                ..SubscribeOptions::new(QoS::AtLeastOnce)
            };
            for filter in ["#", "$data/#"] {
                let properties = SubscribeProperties::default();
                subscriber.subscribe_with(filter, options, properties).await;
            }
            self.publishers.insert(name.clone(), publisher);
            self.subscribers.insert(name.clone(), subscriber);
        }
    }

    fn record(&self, event: String) {
        self.servers.events.lock().unwrap().push(event);
    }

    /// Returns the gateway's connection to an MQTT broker.
    pub(super) fn line(&self, broker: &str) -> &TcpRelay {
        &self.servers.mqtt[broker].1
    }

    /// Publishes at an MQTT broker or listener, and records a refusal.
    pub(super) async fn publish(&mut self, at: &str, message: Publish) {
        let topic = message.topic.as_str().to_owned();
        let client = self.publishers.get_mut(at).unwrap();
        if client.publish_with(message).await.is_some() {
            let (_, code) = client.puback().await;
            if code.is_error() {
                self.record(format!("{at}: refused {topic}: {code:?}"));
            }
        }
    }

    /// Posts to the listener `web`, and records the status. Each of `headers` ends with CRLF.
    pub(super) async fn post(&self, target: &str, headers: &str, body: &str) {
        let address = self.gateway.address("web").await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!(
            "POST {target} HTTP/1.0\r\nAuthorization: Bearer {}\r\n{headers}\
             Content-Length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response));
        read.await.unwrap().unwrap();
        let status = response.split(' ').nth(1).unwrap();
        self.record(format!("web: answered {target}: {status}"));
    }

    pub(super) fn nats(&self) -> &async_nats::Client {
        &self.servers.nats.as_ref().unwrap().0
    }

    /// Waits until a counter of a route has reached `count`.
    pub(super) async fn wait_for_count(&self, route: &str, counter: &str, count: u64) {
        let status = || async { self.gateway.get(&format!("routes/{route}")).await };
        let reached = || async { (status().await[counter].as_u64()? >= count).then_some(()) };
        let reached = eventually_some(reached, TIMEOUT).await;
        assert!(reached.is_some(), "{counter} < {count}: {}", status().await);
    }

    /// Returns the status of each route.
    pub(super) async fn routes(&self) -> Vec<Value> {
        let status = self.gateway.get("status").await;
        status["routes"].as_array().unwrap().clone()
    }

    /// Returns the arrivals, refusals and dead letters so far, sorted.
    pub(super) async fn events(&mut self) -> Vec<String> {
        let mut arrivals = Vec::new();
        for (name, client) in &mut self.subscribers {
            client.send(&Packet::Pingreq).await;
            while let Packet::Publish(message) = client.next().await.unwrap() {
                client.acknowledge(&message).await;
                arrivals.push(format!("{name}: {}", show_publish(&message)));
            }
        }
        if let Some((_, subscriber, _)) = &mut self.servers.nats {
            while let Some(Some(message)) = subscriber.next().now_or_never() {
                let headers = message.headers.unwrap_or_default();
                let headers = headers.iter();
                let headers = show(headers.map(|(name, all)| (name.as_ref(), all[0].as_ref())));
                let payload = String::from_utf8_lossy(&message.payload);
                arrivals.push(format!("nats: {} '{payload}' {headers}", message.subject));
            }
        }
        let letters = self.gateway.get("deadletters?payload=1").await;
        let mut events = self.servers.events.lock().unwrap();
        events.extend(arrivals);
        // Either leg may give up a message. A reader has its topic in weida's spelling.
        let letters = letters["items"].as_array().unwrap().iter().map(|letter| {
            let [cause, payload] = ["cause", "payload"].map(|key| letter[key].as_str());
            format!("dead: {} '{}'", cause.unwrap(), payload.unwrap_or_default())
        });
        let all = events.iter().cloned().chain(letters);
        let mut all = Vec::from_iter(all.map(|event| VARYING.replace_all(&event, "_").into()));
        all.sort();
        all
    }
}

fn show_publish(message: &Publish) -> String {
    let properties = &message.properties.message;
    let pairs = properties.user_properties.iter();
    let headers = show(pairs.map(|(name, value)| (name, value.as_bytes())));
    format!(
        "{} '{}' {:?}{} {headers} {:?} {:?} {:?} expires={}",
        message.topic.as_str(),
        String::from_utf8_lossy(&message.payload),
        message.qos,
        if message.retain { " retained" } else { "" },
        properties.content_type,
        properties.response_topic,
        properties.correlation_data,
        properties.message_expiry_secs.is_some(),
    )
}

fn show<'a>(headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> String {
    let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value));
    let headers = headers.filter(|(name, _)| !IGNORED_HEADERS.contains(&name.as_str()));
    let headers = headers.map(|(name, value)| {
        let mut value = value.to_vec();
        // A reader spells the topic as its path does, with other separators and escapes.
        if name == "weida-topic" {
            value.retain(u8::is_ascii_lowercase);
        }
        format!("{name}={}", value.escape_ascii())
    });
    let mut headers = Vec::from_iter(headers);
    headers.sort();
    format!("[{}]", headers.join(" "))
}
