//! Runs RabbitMQ 3 or 4 as a child process with its own epmd, and provides a client to inspect its
//! queues.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    QueueDeleteOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};
use tempfile::TempDir;
use weida_testkit::{Process, Ready, eventually_some, free_port};

/// Timeout for each operation on the broker.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The start-up timeout. The broker must boot an Erlang VM, load its plugins and open its port.
const BOOT_TIMEOUT: Duration = Duration::from_secs(150);

pub struct Rabbit {
    pub process: Process,
    /// The nodes of a cluster share it.
    _epmd: Arc<Process>,
    pub port: u16,
    epmd_port: u16,
    dist_port: u16,
    folder: TempDir,
    /// The directory of its executables.
    programs: PathBuf,
    extra_config: String,
}

/// The executables of the system's package, of any version.
const SYSTEM_BIN: &str = "/usr/lib/rabbitmq/bin";

impl Rabbit {
    pub async fn start() -> Self {
        let port = free_port();
        Self::start_with(port, "").await
    }

    /// Starts the system's broker with the AMQP 1.0 plugin.
    pub async fn start_with_plugin() -> Self {
        let port = free_port();
        Self::start_with(port, "amqp1_0.default_user = guest").await
    }

    /// Starts RabbitMQ 4, as installed by `compat-tests/install`, with the shovel plugin.
    pub async fn start_version_4() -> Self {
        Self::start_version_4_with("# shovel").await
    }

    /// Starts RabbitMQ 4, with `extra_config` appended to its configuration.
    pub async fn start_version_4_with(extra_config: &str) -> Self {
        Self::start_from(version_4_programs(), free_port(), extra_config).await
    }

    /// Starts a cluster of RabbitMQ 4.
    pub async fn start_cluster(count: usize) -> Vec<Self> {
        let epmd = start_epmd(&version_4_programs()).await;
        let ports = Vec::from_iter((0..count).map(|_| free_port()));
        let mut config = "cluster_formation.peer_discovery_backend = classic_config".to_owned();
        for port in &ports {
            config +=
                &format!("\ncluster_formation.classic_config.nodes.{port} = t{port}@localhost");
        }
        let start = |port| Self::start_node(version_4_programs(), epmd.clone(), port, &config);
        join_all(ports.into_iter().map(start)).await
    }

    /// Starts the system's broker, with `extra_config` appended to its configuration.
    pub async fn start_with(port: u16, extra_config: &str) -> Self {
        Self::start_from(SYSTEM_BIN.into(), port, extra_config).await
    }

    async fn start_from(programs: PathBuf, port: u16, extra_config: &str) -> Self {
        let epmd = start_epmd(&programs).await;
        Self::start_node(programs, epmd, port, extra_config).await
    }

    async fn start_node(
        programs: PathBuf,
        (epmd, epmd_port): (Arc<Process>, u16),
        port: u16,
        extra_config: &str,
    ) -> Self {
        let dist_port = free_port();
        let folder = tempfile::tempdir().unwrap();
        // The nodes of a cluster need the same secret, and the folder of their epmd has a random name.
        let cookie = folder.path().join(".erlang.cookie");
        std::fs::write(&cookie, epmd.dir().file_name().unwrap().as_encoded_bytes()).unwrap();
        std::fs::set_permissions(cookie, Permissions::from_mode(0o400)).unwrap();
        let directories = (&*programs, folder.path());
        let process = boot(directories, port, epmd_port, dist_port, extra_config).await;
        Self {
            process,
            _epmd: epmd,
            port,
            epmd_port,
            dist_port,
            folder,
            programs,
            extra_config: extra_config.to_owned(),
        }
    }

    /// Kills the broker, and restarts it on the same data.
    pub async fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        let epmd = self.epmd_port;
        let dist = self.dist_port;
        let directories = (&*self.programs, self.folder.path());
        self.process = boot(directories, self.port, epmd, dist, &self.extra_config).await;
    }

    /// Writes the declared queues and exchanges to disk. RabbitMQ 3 confirms a durable queue up to
    /// two seconds before it does that, so a test that kills the broker calls this first.
    pub async fn sync_declarations(&self) {
        self.ctl(&["eval", "catch mnesia:sync_log()."]).await;
    }

    pub fn url(&self) -> String {
        format!("amqp://127.0.0.1:{}", self.port)
    }

    /// Connects an independent client.
    pub async fn client(&self) -> Client {
        Client::connect(self.port).await
    }

    /// Runs `rabbitmqctl` against this broker, and returns its output.
    pub async fn ctl(&self, args: &[&str]) -> String {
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
        let output = command.output().await.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

fn version_4_programs() -> PathBuf {
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    cache.or(home).unwrap().join("weida/rabbitmq-4/bin")
}

/// Runs epmd as our own child, or the broker would start a daemon that outlives the test.
async fn start_epmd(programs: &Path) -> (Arc<Process>, u16) {
    let port = free_port();
    let epmd = Process::builder("epmd")
        .env("PATH", format!("{}:/usr/bin", programs.display()))
        .args(["-port", &port.to_string()])
        .ready(Ready::Port(([127, 0, 0, 1], port).into()));
    (Arc::new(epmd.spawn().await.unwrap()), port)
}

fn environment(folder: &Path, port: u16, epmd: u16, dist: u16) -> Vec<(&'static str, String)> {
    let path = |name: &str| folder.join(name).display().to_string();
    vec![
        ("HOME", folder.display().to_string()),
        ("RABBITMQ_NODENAME", format!("t{port}@localhost")),
        ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1".to_owned()),
        ("RABBITMQ_NODE_PORT", port.to_string()),
        ("RABBITMQ_DIST_PORT", dist.to_string()),
        ("ERL_EPMD_PORT", epmd.to_string()),
        ("RABBITMQ_MNESIA_BASE", path("mnesia")),
        ("RABBITMQ_LOG_BASE", path("log")),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", path("plugins")),
        ("RABBITMQ_PID_FILE", path("pid")),
        ("RABBITMQ_CONFIG_FILE", path("rabbit")),
        // Makes the script `exec` the Erlang VM, so that a signal to the child reaches the broker.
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
    extra_config: &str,
) -> Process {
    // Puts the broker's own Erlang first, if it has one.
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", programs.display());
    // RabbitMQ 4 has AMQP 1.0 built in and rejects the settings of the former plugin.
    let mut extra_config = extra_config.to_owned();
    if extra_config.contains("amqp1_0") && major_version(programs, folder, &path).await >= 4 {
        let lines = extra_config
            .lines()
            .filter(|line| !line.starts_with("amqp1_0"));
        extra_config = lines.collect::<Vec<_>>().join("\n");
    }
    let config =
        format!("listeners.tcp.1 = 127.0.0.1:{port}\nlog.console = true\n{extra_config}\n");
    std::fs::write(folder.join("rabbit.conf"), config).unwrap();
    // Enable the plugins that the configuration mentions.
    let plugins: Vec<&str> = [
        ("auth_mechanisms", "rabbitmq_auth_mechanism_ssl"),
        ("amqp1_0", "rabbitmq_amqp1_0"),
        ("mqtt.", "rabbitmq_mqtt"),
        ("shovel", "rabbitmq_shovel"),
    ]
    .into_iter()
    .filter_map(|(keyword, plugin)| extra_config.contains(keyword).then_some(plugin))
    .collect();
    let plugins = format!("[{}].", plugins.join(","));
    std::fs::write(folder.join("plugins"), plugins).unwrap();
    let server = programs.join("rabbitmq-server");
    let mut process = Process::builder(server.to_str().unwrap())
        .env("PATH", path)
        .ready(Ready::Line("Server startup complete".to_owned()))
        .ready_within(BOOT_TIMEOUT)
        .grace(Duration::from_secs(10));
    for (key, value) in environment(folder, port, epmd, dist) {
        process = process.env(key, value);
    }
    process.spawn().await.unwrap()
}

/// An independent `lapin` client of the broker.
pub struct Client {
    pub channel: Channel,
    connection: Connection,
}

impl Client {
    pub async fn connect(port: u16) -> Self {
        let url = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
        let connection = eventually_some(
            || async {
                Connection::connect(&url, ConnectionProperties::default())
                    .await
                    .ok()
            },
            TIMEOUT,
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

    /// Declares a durable queue.
    pub async fn queue(&self, name: &str) {
        self.queue_with(name, FieldTable::default()).await;
    }

    pub async fn queue_with(&self, name: &str, arguments: FieldTable) {
        let durable = QueueDeclareOptions {
            durable: true,
            ..QueueDeclareOptions::default()
        };
        let declared = self.channel.queue_declare(name.into(), durable, arguments);
        declared.await.unwrap();
    }

    /// Declares a topic exchange, and a queue of the same name that is bound to it with `key`.
    pub async fn exchange(&self, name: &str, key: &str) {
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

    pub async fn delete(&self, queue: &str) {
        let options = QueueDeleteOptions::default();
        let deleted = self.channel.queue_delete(queue.into(), options);
        deleted.await.unwrap();
    }

    /// Publishes a persistent message to a queue, and waits for the confirm.
    pub async fn put(&self, queue: &str, payload: &str) {
        let properties = BasicProperties::default().with_delivery_mode(2);
        self.put_with(queue, payload.as_bytes(), properties).await;
    }

    pub async fn put_with(&self, queue: &str, payload: &[u8], properties: BasicProperties) {
        let options = BasicPublishOptions::default();
        let sent =
            self.channel
                .basic_publish("".into(), queue.into(), options, payload, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    /// Publishes the numbers `0..count` to a queue.
    pub async fn put_numbers(&self, queue: &str, count: usize) {
        self.put_range(queue, 0..count).await;
    }

    pub async fn put_range(&self, queue: &str, numbers: std::ops::Range<usize>) {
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

    /// Waits for the next message of a queue, and acknowledges it.
    pub async fn take(&self, queue: &str) -> lapin::message::Delivery {
        let received = eventually_some(
            || async {
                let options = BasicGetOptions::default();
                let message = self
                    .channel
                    .basic_get(queue.into(), options)
                    .await
                    .unwrap()?;
                message
                    .delivery
                    .acker
                    .ack(BasicAckOptions::default())
                    .await
                    .unwrap();
                Some(message.delivery)
            },
            TIMEOUT,
        );
        received.await.expect("a message in the queue")
    }

    /// Consumes `count` messages from a queue.
    pub async fn take_many(&self, queue: &str, count: usize) -> Vec<lapin::message::Delivery> {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let consumer =
            self.channel
                .basic_consume(queue.into(), "".into(), options, FieldTable::default());
        let received = consumer.await.unwrap().take(count).map(Result::unwrap);
        tokio::time::timeout(TIMEOUT, received.collect())
            .await
            .unwrap()
    }

    /// Returns whether a queue exists. This uses a separate channel, because an error closes it.
    pub async fn has_queue(&self, queue: &str) -> bool {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let channel = self.connection.create_channel().await.unwrap();
        let declared = channel.queue_declare(queue.into(), passive, FieldTable::default());
        declared.await.is_ok()
    }

    /// Returns the number of ready messages in a queue.
    pub async fn ready(&self, queue: &str) -> u32 {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        let declared = self
            .channel
            .queue_declare(queue.into(), passive, FieldTable::default());
        declared.await.unwrap().message_count()
    }

    /// Waits until the queue is empty. Call this after its consumers have stopped, which requeues
    /// their unacknowledged messages.
    pub async fn is_settled(&self, queue: &str) -> bool {
        eventually_some(
            || async { (self.ready(queue).await == 0).then_some(()) },
            TIMEOUT,
        )
        .await
        .is_some()
    }

    pub async fn close(self) {
        self.connection.close(200, "OK".into()).await.unwrap();
    }
}
