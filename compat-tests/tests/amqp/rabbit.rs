//! RabbitMQ as a child with its own epmd, Debian's or the newer one, and a client that looks at its queues.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    QueueDeleteOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};
use tempfile::TempDir;
use weida_testkit::{Process, Ready, eventually_some, free_port};

use crate::world::PATIENCE;

/// A broker has to start an Erlang machine, read its plugins and open its port.
const BOOT: Duration = Duration::from_secs(150);

pub(crate) struct Rabbit {
    pub(crate) process: Process,
    _epmd: Process,
    pub(crate) port: u16,
    epmd_port: u16,
    dist_port: u16,
    folder: TempDir,
    /// Where its programs are.
    programs: PathBuf,
    more: String,
}

/// The system's package, of any version.
const SYSTEM: &str = "/usr/lib/rabbitmq/bin";

impl Rabbit {
    pub(crate) async fn start() -> Self {
        let port = free_port();
        Self::start_with(port, "").await
    }

    /// With the plugin that speaks 1.0, for whoever does.
    pub(crate) async fn start_with_plugin() -> Self {
        let port = free_port();
        Self::start_with(port, "amqp1_0.default_user = guest").await
    }

    /// The one that speaks 1.0 by itself, as `compat-tests/install` gets it.
    pub(crate) async fn start_version_4() -> Self {
        let port = free_port();
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
        let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let programs = cache.or(home).unwrap().join("weida/rabbitmq-4/bin");
        Self::start_from(programs, port, "").await
    }

    /// `more` stands below the listener in its configuration.
    pub(crate) async fn start_with(port: u16, more: &str) -> Self {
        Self::start_from(SYSTEM.into(), port, more).await
    }

    async fn start_from(programs: PathBuf, port: u16, more: &str) -> Self {
        let (epmd_port, dist_port) = (free_port(), free_port());
        let folder = tempfile::tempdir().unwrap();
        // In the foreground and ours, or the broker would leave one behind.
        let epmd = Process::builder("epmd")
            .env("PATH", format!("{}:/usr/bin", programs.display()))
            .args(["-port", &epmd_port.to_string()])
            .ready(Ready::Port(([127, 0, 0, 1], epmd_port).into()))
            .spawn()
            .await
            .unwrap();
        let places = (&*programs, folder.path());
        let process = boot(places, port, epmd_port, dist_port, more).await;
        Self {
            process,
            _epmd: epmd,
            port,
            epmd_port,
            dist_port,
            folder,
            programs,
            more: more.to_owned(),
        }
    }

    /// Ends the broker without a word, and starts it again with what is on its disk.
    pub(crate) async fn crash_and_return(&mut self) {
        self.process.kill().unwrap();
        let (epmd, dist) = (self.epmd_port, self.dist_port);
        let places = (&*self.programs, self.folder.path());
        self.process = boot(places, self.port, epmd, dist, &self.more).await;
    }

    pub(crate) fn url(&self) -> String {
        format!("amqp://127.0.0.1:{}", self.port)
    }

    /// A channel of a client that is not ours.
    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.port).await
    }

    /// Runs `rabbitmqctl` against this very broker; what it prints.
    pub(crate) async fn ctl(&self, args: &[&str]) -> String {
        let mut command = tokio::process::Command::new(self.programs.join("rabbitmqctl"));
        command.args(args);
        command.env("PATH", format!("{}:/usr/bin:/bin", self.programs.display()));
        for (key, value) in environment(
            self.folder.path(),
            self.port,
            self.epmd_port,
            self.dist_port,
        ) {
            command.env(key, value);
        }
        let ended = command.output().await.unwrap();
        assert!(ended.status.success(), "{args:?}: {ended:?}");
        String::from_utf8(ended.stdout).unwrap()
    }
}

fn environment(folder: &Path, port: u16, epmd: u16, dist: u16) -> Vec<(&'static str, String)> {
    let place = |name: &str| folder.join(name).display().to_string();
    vec![
        ("HOME", folder.display().to_string()),
        ("RABBITMQ_NODENAME", format!("t{port}@localhost")),
        ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1".to_owned()),
        ("RABBITMQ_NODE_PORT", port.to_string()),
        ("RABBITMQ_DIST_PORT", dist.to_string()),
        ("ERL_EPMD_PORT", epmd.to_string()),
        ("RABBITMQ_MNESIA_BASE", place("mnesia")),
        ("RABBITMQ_LOG_BASE", place("log")),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", place("plugins")),
        ("RABBITMQ_PID_FILE", place("pid")),
        ("RABBITMQ_CONFIG_FILE", place("rabbit")),
        // The script becomes the Erlang machine instead of watching over it: a signal to the child is one to the broker.
        ("RUNNING_UNDER_SYSTEMD", "true".to_owned()),
    ]
}

async fn major_version(programs: &Path, home: &Path, path: &str) -> u32 {
    let mut command = tokio::process::Command::new(programs.join("rabbitmqctl"));
    command.arg("version").env("HOME", home).env("PATH", path);
    let output = command.output().await.unwrap();
    let version = String::from_utf8_lossy(&output.stdout);
    let major = version.trim().split('.').next().unwrap().parse();
    major.unwrap_or_else(|_| panic!("rabbitmqctl version: {output:?}"))
}

async fn boot(
    (programs, folder): (&Path, &Path),
    port: u16,
    epmd: u16,
    dist: u16,
    more: &str,
) -> Process {
    // Puts the broker's own Erlang first, if it has one.
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", programs.display());
    // RabbitMQ 4 has AMQP 1.0 built in and rejects the settings of the former plugin.
    let mut more = more.to_owned();
    if more.contains("amqp1_0") && major_version(programs, folder, &path).await >= 4 {
        let lines = more.lines().filter(|line| !line.starts_with("amqp1_0"));
        more = lines.collect::<Vec<_>>().join("\n");
    }
    let config = format!("listeners.tcp.1 = 127.0.0.1:{port}\nlog.console = true\n{more}\n");
    std::fs::write(folder.join("rabbit.conf"), config).unwrap();
    // Whatever the configuration speaks of.
    let plugins: Vec<&str> = [
        ("auth_mechanisms", "rabbitmq_auth_mechanism_ssl"),
        ("amqp1_0", "rabbitmq_amqp1_0"),
        ("mqtt.", "rabbitmq_mqtt"),
    ]
    .into_iter()
    .filter_map(|(word, plugin)| more.contains(word).then_some(plugin))
    .collect();
    let plugins = format!("[{}].", plugins.join(","));
    std::fs::write(folder.join("plugins"), plugins).unwrap();
    let server = programs.join("rabbitmq-server");
    let mut process = Process::builder(server.to_str().unwrap())
        .env("PATH", path)
        .ready(Ready::Line("Server startup complete".to_owned()))
        .ready_within(BOOT)
        .grace(Duration::from_secs(10));
    for (key, value) in environment(folder, port, epmd, dist) {
        process = process.env(key, value);
    }
    process.spawn().await.unwrap()
}

/// Somebody else who uses the broker.
pub(crate) struct Client {
    pub(crate) channel: Channel,
    connection: Connection,
}

impl Client {
    pub(crate) async fn connect(port: u16) -> Self {
        let url = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
        let connection = eventually_some(
            || async {
                Connection::connect(&url, ConnectionProperties::default())
                    .await
                    .ok()
            },
            PATIENCE,
        );
        let connection = connection.await.expect("the broker accepts connections");
        let channel = connection.create_channel().await.unwrap();
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await
            .unwrap();
        Self {
            channel,
            connection,
        }
    }

    /// A durable queue.
    pub(crate) async fn queue(&self, name: &str) {
        self.queue_with(name, FieldTable::default()).await;
    }

    pub(crate) async fn queue_with(&self, name: &str, arguments: FieldTable) {
        let durable = QueueDeclareOptions {
            durable: true,
            ..QueueDeclareOptions::default()
        };
        let declared = self.channel.queue_declare(name.into(), durable, arguments);
        declared.await.unwrap();
    }

    /// A topic exchange with a queue of the same name behind it that gets everything below `key`.
    pub(crate) async fn exchange(&self, name: &str, key: &str) {
        let durable = ExchangeDeclareOptions {
            durable: true,
            ..ExchangeDeclareOptions::default()
        };
        let table = FieldTable::default;
        let kind = ExchangeKind::Topic;
        let declared = self
            .channel
            .exchange_declare(name.into(), kind, durable, table());
        declared.await.unwrap();
        self.queue(name).await;
        let options = QueueBindOptions::default();
        let bound = self
            .channel
            .queue_bind(name.into(), name.into(), key.into(), options, table());
        bound.await.unwrap();
    }

    pub(crate) async fn delete(&self, queue: &str) {
        let options = QueueDeleteOptions::default();
        let deleted = self.channel.queue_delete(queue.into(), options);
        deleted.await.unwrap();
    }

    /// Puts a persistent message into a queue, confirmed.
    pub(crate) async fn put(&self, queue: &str, payload: &str) {
        let properties = BasicProperties::default().with_delivery_mode(2);
        self.put_with(queue, payload.as_bytes(), properties).await;
    }

    pub(crate) async fn put_with(&self, queue: &str, payload: &[u8], properties: BasicProperties) {
        let options = BasicPublishOptions::default();
        let sent =
            self.channel
                .basic_publish("".into(), queue.into(), options, payload, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    /// Puts the numbers 0..count into a queue.
    pub(crate) async fn put_numbers(&self, queue: &str, count: usize) {
        self.put_range(queue, 0..count).await;
    }

    pub(crate) async fn put_range(&self, queue: &str, numbers: std::ops::Range<usize>) {
        let mut confirms = Vec::new();
        for number in numbers {
            let properties = BasicProperties::default().with_delivery_mode(2);
            let options = BasicPublishOptions::default();
            let payload = number.to_string();
            let sent = self.channel.basic_publish(
                "".into(),
                queue.into(),
                options,
                payload.as_bytes(),
                properties,
            );
            confirms.push(sent.await.unwrap());
        }
        for confirm in confirms {
            assert!(confirm.await.unwrap().is_ack());
        }
    }

    /// Takes the next message out of a queue; waits for one.
    pub(crate) async fn take(&self, queue: &str) -> lapin::message::Delivery {
        let taken = eventually_some(
            || async {
                let options = BasicGetOptions::default();
                let got = self
                    .channel
                    .basic_get(queue.into(), options)
                    .await
                    .unwrap()?;
                got.delivery
                    .acker
                    .ack(BasicAckOptions::default())
                    .await
                    .unwrap();
                Some(got.delivery)
            },
            PATIENCE,
        );
        taken.await.expect("a message in the queue")
    }

    /// Empties a queue that has so many messages.
    pub(crate) async fn take_many(
        &self,
        queue: &str,
        count: usize,
    ) -> Vec<lapin::message::Delivery> {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let consumer =
            self.channel
                .basic_consume(queue.into(), "".into(), options, FieldTable::default());
        let taken = consumer.await.unwrap().take(count).map(Result::unwrap);
        tokio::time::timeout(PATIENCE, taken.collect())
            .await
            .unwrap()
    }

    /// Messages that are ready in a queue.
    pub(crate) async fn ready(&self, queue: &str) -> u32 {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let declared = self
            .channel
            .queue_declare(queue.into(), passive, FieldTable::default());
        declared.await.unwrap().message_count()
    }

    /// True once nobody holds a message of the queue unsettled: after its readers are gone, what was unsettled is ready again.
    pub(crate) async fn is_settled(&self, queue: &str) -> bool {
        eventually_some(
            || async { (self.ready(queue).await == 0).then_some(()) },
            PATIENCE,
        )
        .await
        .is_some()
    }

    pub(crate) async fn close(self) {
        self.connection.close(200, "OK".into()).await.unwrap();
    }
}
