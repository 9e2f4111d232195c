//! Import, mismatched settings, compaction, failover and a lost stream, with a single NATS server.

use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use weida_testkit::raw_mqtt::{encode_string, packet, puback, publish};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, Ready, Signal, TIMEOUT, bin, eventually_some,
    free_port, run_command,
};

use super::acceptance::RECOVERY_TIMEOUT;
use crate::scenario::nats::NatsClient;

/// The files and ports of one gateway.
struct Site {
    folder: TempDir,
    mqtt: u16,
    admin: u16,
}

impl Site {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            mqtt: free_port(),
            admin: free_port(),
        }
    }

    fn configure(&self, key: &Path, servers: &[NatsServer], tables: &str) {
        let Self { mqtt, admin, .. } = self;
        let urls = Vec::from_iter(servers.iter().map(NatsServer::url));
        let text = format!(
            r##"
gateway.data_dir = "data"
identity.key_file = {key:?}
store.min_free_disk = "0B"
admin.bind = "127.0.0.1:{admin}"
[[broker]]
name = "nats"
url = {urls:?}
reconnect = {{ min = "10ms", max = "200ms" }}
[[listener]]
name = "devices"
protocol = "mqtt"
bind = "127.0.0.1:{mqtt}"
auth = ["anonymous"]
anonymous_sessions = true
mqtt.queue_messages = 1000000
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
{tables}
"##
        );
        std::fs::write(self.folder.path().join("gateway.toml"), text).unwrap();
    }

    async fn start(&self, ready_line: &str) -> Process {
        let process = Gateway::builder_in(self.folder.path())
            .arguments(["--config", "gateway.toml", "--log", "info", "run"])
            .process()
            .ready(Ready::Line(ready_line.to_owned()))
            .ready_within(TIMEOUT);
        process.spawn().await.unwrap()
    }

    /// Runs a command, and returns whether it succeeded, and its output.
    async fn command(&self, arguments: &[&str]) -> (bool, String) {
        let config = self.folder.path().join("gateway.toml");
        let arguments = [&["--config", config.to_str().unwrap()], arguments].concat();
        let (code, out, err) = run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
        (code == Some(0), out + &err)
    }

    /// Waits until the output of a command contains `text`.
    async fn expect(&self, arguments: &[&str], text: &str) {
        let contains = || async { self.command(arguments).await.1.find(text) };
        let found = eventually_some(contains, RECOVERY_TIMEOUT).await;
        assert!(found.is_some(), "{:?}", self.command(arguments).await);
    }

    async fn status(&self) -> Value {
        let gateway = Gateway::builder_in(self.folder.path());
        let (_, status) = gateway
            .request_locally("GET", "/api/v1/status")
            .await
            .unwrap();
        serde_json::from_str(&status).unwrap()
    }
}

/// Returns a SUBSCRIBE packet for QoS 1.
fn subscribe(filter: &str) -> Vec<u8> {
    packet(0x82, &[&[0, 1][..], &encode_string(filter), &[1]].concat())
}

/// An MQTT 3.1.1 connection with a persistent session.
struct Client {
    stream: BufReader<TcpStream>,
    has_session: bool,
}

impl Client {
    /// Retries until the gateway accepts the client. A standby does not listen.
    async fn connect(port: u16, id: &str) -> Self {
        let attempt = async || {
            let stream = TcpStream::connect(("127.0.0.1", port)).await?;
            let mut client = Self {
                stream: BufReader::new(stream),
                has_session: false,
            };
            let body = [&b"\0\x04MQTT\x04\0\0\0"[..], &encode_string(id)].concat();
            client.stream.write_all(&packet(0x10, &body)).await?;
            match &client.receive().await?.1[..] {
                [flags, 0] => client.has_session = *flags == 1,
                _ => return Err(io::Error::other("refused")),
            }
            Ok(client)
        };
        let until = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            if let Ok(client) = attempt().await {
                return client;
            }
            assert!(Instant::now() < until, "no gateway accepts {id}");
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the first byte and the body of the next packet, which must be short.
    async fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let read = async {
            let first = self.stream.read_u8().await?;
            let mut body = vec![0; self.stream.read_u8().await?.into()];
            self.stream.read_exact(&mut body).await?;
            Ok((first, body))
        };
        timeout(TIMEOUT, read).await?
    }

    async fn request(&mut self, packet: &[u8]) -> io::Result<()> {
        self.stream.write_all(packet).await?;
        self.receive().await.map(drop)
    }

    /// Creates a session that subscribes to all readings, and disconnects.
    async fn subscribe_offline(port: u16) {
        while (Self::connect(port, "reader").await)
            .request(&subscribe("plant/#"))
            .await
            .is_err()
        {}
    }

    /// Receives and acknowledges a QoS 1 message, and returns its payload.
    async fn next_message(&mut self) -> io::Result<Vec<u8>> {
        let (_, body) = self.receive().await?;
        let (id, payload) = body[2 + usize::from(body[1])..].split_at(2);
        let id = u16::from_be_bytes([id[0], id[1]]);
        self.stream.write_all(&puback(id)).await?;
        Ok(payload.to_vec())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_gateway_moves_into_a_cluster_and_a_standby_with_its_key_takes_over() {
    const CLUSTER: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1";
    let servers = [NatsServer::start(NatsVersion::Current).await];
    let first = Site::new();
    let second = Site::new();
    let key = first.folder.path().join("key");
    first.configure(&key, &servers, "");
    let mut single = first.start("LIF001").await;
    Client::subscribe_offline(first.mqtt).await;
    let mut device = Client::connect(first.mqtt, "device").await;
    device
        .request(&publish("plant/1", 1, b"old"))
        .await
        .unwrap();
    let mut retained = publish("state", 1, b"on");
    retained[0] |= 1;
    device.request(&retained).await.unwrap();
    single.stop(TIMEOUT).await.unwrap();

    first.configure(&key, &servers, CLUSTER);
    let (is_ok, output) = first.command(&["run"]).await;
    assert!(!is_ok && output.contains("cluster import"), "{output}");
    // Root writes as the gateway's user, who could not open the files otherwise.
    let is_root = rustix::process::geteuid().is_root();
    let data = first.folder.path().join("data");
    let give_to = async |user: &str| {
        let folder = first.folder.path().to_str().unwrap();
        assert_eq!(
            run_command("chown", &["-R", user, folder], b"").await.0,
            Some(0)
        );
    };
    if is_root {
        give_to("1").await;
    }
    let (is_ok, output) = first.command(&["cluster", "import"]).await;
    assert!(is_ok, "{output}");
    if is_root {
        for entry in data.read_dir().unwrap() {
            assert_eq!(entry.unwrap().metadata().unwrap().uid(), 1);
        }
        give_to("0").await;
    }
    let not_a_store = second.folder.path().to_str().unwrap();
    let replace = ["cluster", "import", not_a_store, "--replace"];
    assert!(!first.command(&replace).await.0);
    let mut active = first.start("LIF001").await;
    assert!(first.command(&["bans", "add", "client-id:thief"]).await.0);

    for (key, cluster, difference) in [
        (&*second.folder.path().join("key"), CLUSTER, "key_file"),
        (&key, &CLUSTER.replace("= 1", "= 3"), "num_replicas"),
    ] {
        second.configure(key, &servers, cluster);
        let (is_ok, output) = second.command(&["run"]).await;
        assert!(!is_ok && output.contains(difference), "{output}");
    }
    second.configure(&key, &servers, CLUSTER);
    let id_file = |site: &Site| site.folder.path().join("data/gateway.id");
    std::fs::write(id_file(&second), "0123456789abcdef").unwrap();
    let mut standby = second.start("CLU001").await;
    assert_eq!(second.status().await["state"], "standby");
    assert!(!second.command(&["status", "--ready"]).await.0);
    let backup = second.folder.path().join("backup");
    let backup = backup.to_str().unwrap();
    let (is_ok, output) = second.command(&["store", "backup", backup]).await;
    assert!(is_ok, "{output}");
    let (is_ok, output) = second.command(&["sessions"]).await;
    assert!(!is_ok && output.contains("is a standby"), "{output}");
    let (_, output) = first.command(&["cluster", "status"]).await;
    assert!(output.contains("role     active"), "{output}");
    // A standby takes over with the configuration of its last reload.
    let extra = free_port();
    let listener = format!("name = 'extra'\nprotocol = 'mqtt'\nbind = '127.0.0.1:{extra}'");
    let tables = format!("{CLUSTER}\n[[listener]]\n{listener}\nauth = ['anonymous']");
    second.configure(&key, &servers, &tables);
    assert!(second.command(&["reload"]).await.0);

    assert!(active.stop(TIMEOUT).await.unwrap().success());
    let mut reader = Client::connect(second.mqtt, "reader").await;
    assert_eq!(reader.next_message().await.unwrap(), b"old");
    assert!(reader.has_session);
    let mut device = Client::connect(second.mqtt, "device").await;
    device
        .request(&publish("plant/1", 1, b"new"))
        .await
        .unwrap();
    assert_eq!(reader.next_message().await.unwrap(), b"new");
    drop(device);
    reader.request(&subscribe("state")).await.unwrap();
    assert_eq!(reader.next_message().await.unwrap(), b"on");
    TcpStream::connect(("127.0.0.1", extra)).await.unwrap();
    let ids = [&first, &second].map(|site| std::fs::read(id_file(site)).unwrap());
    assert_eq!(ids[0], ids[1]);
    let is_banned = || async { second.command(&["bans"]).await.1.find("thief") };
    assert!(eventually_some(is_banned, TIMEOUT).await.is_some());

    assert!(
        second
            .command(&["bans", "add", "client-id:burglar"])
            .await
            .0
    );
    drop(reader);
    standby.stop(TIMEOUT).await.unwrap();
    let (is_ok, output) = (first.command(&["cluster", "import", backup, "--replace"])).await;
    assert!(is_ok, "{output}");
    let _restored = first.start("LIF001").await;
    let mut reader = Client::connect(first.mqtt, "reader").await;
    assert_eq!(reader.next_message().await.unwrap(), b"old");
    // The backup has the first ban, and the replaced store had both.
    for clients in ["thief", "burglar"] {
        first.expect(&["bans"], clients).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_and_new_standbys_rebuild_the_store_from_a_compacted_log() {
    rebuild_from_a_compacted_log(NatsVersion::V2_11).await;
    rebuild_from_a_compacted_log(NatsVersion::Current).await;
}

async fn rebuild_from_a_compacted_log(version: NatsVersion) {
    const CLUSTER: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1\nlease = '10s'";
    let servers = [NatsServer::start(version).await];
    let nats = NatsClient::connect(&servers[0]).await;
    let stream_state = async |key: &str| {
        let info = nats.api_request("STREAM.INFO.WEIDA_CLUSTER_plant", json!({}));
        info.await["state"][key].as_u64().unwrap()
    };
    let first = Site::new();
    let second = Site::new();
    for site in [&first, &second] {
        site.configure(&first.folder.path().join("key"), &servers, CLUSTER);
    }
    let mut active = first.start("LIF001").await;
    let mut paused = second.start("CLU001").await;
    Client::subscribe_offline(first.mqtt).await;
    let mut device = Client::connect(first.mqtt, "device").await;
    let reading = |payload| publish("plant/1", 1, payload);
    device.request(&reading(b"delivered")).await.unwrap();
    let end = stream_state("last_seq").await;
    let has_caught_up = || async {
        let position = second.status().await["cluster"]["position"].as_u64();
        position.filter(|position| *position >= end)
    };
    assert!(eventually_some(has_caught_up, TIMEOUT).await.is_some());
    paused.signal(Signal::Stop).unwrap();

    // The standby misses the records that delete one message and add another.
    let mut reader = Client::connect(first.mqtt, "reader").await;
    assert_eq!(reader.next_message().await.unwrap(), b"delivered");
    reader.request(&packet(0xC0, &[])).await.unwrap(); // The PINGRESP follows the PUBACK.
    drop(reader);
    device.request(&reading(b"queued")).await.unwrap();
    // Each retained message takes several records, and replaces the previous one.
    let body = [&encode_string("large")[..], &[0, 1], &vec![7; 1_200_000]].concat();
    let retained = packet(0x33, &body);
    for _ in 0..32 {
        device.request(&retained).await.unwrap();
    }
    let is_compacted = || async { (stream_state("first_seq").await > end).then_some(()) };
    assert!(eventually_some(is_compacted, TIMEOUT).await.is_some());
    paused.signal(Signal::Cont).unwrap();

    let assert_has_queued_message = async |site: &Site| {
        let mut reader = Client::connect(site.mqtt, "reader").await;
        let (_, body) = reader.receive().await.unwrap();
        assert!(body.ends_with(b"queued"), "{body:?}");
    };
    active.stop(TIMEOUT).await.unwrap();
    assert_has_queued_message(&second).await;
    let _new = first.start("CLU001").await;
    paused.stop(TIMEOUT).await.unwrap();
    assert_has_queued_message(&first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_state_and_messages_outlast_a_kill_and_the_loss_of_all_streams() {
    const TABLES: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1\n\
        bind = '127.0.0.1:0'\n[[route]]\nname = 'jobs'\nto = { broker = 'nats', subject = 'jobs' }\n\
        from = { listener = 'devices', topic = 'jobs/#' }\n\
        [[route]]\nname = 'in'\nfrom = { listener = 'devices', topic = 'in' }\nto.weida = '/p'\n\
        [[route]]\nname = 'out'\nfrom = { weida = '/p', pattern = 'subscribe' }\n\
        to = { listener = 'devices', topic = 'plant/2' }\n[[credential]]\nfile = 'passwd'";
    const STATUS: &[&str] = &["cluster", "status"];
    let servers = [NatsServer::start(NatsVersion::Current).await];
    let first = Site::new();
    let second = Site::new();
    let key = first.folder.path().join("key");
    let passwords = [&first, &second].map(|site| site.folder.path().join("passwd"));
    for file in &passwords {
        std::fs::write(file, "").unwrap();
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    first.configure(&key, &servers, TABLES);
    second.configure(&key, &servers, &TABLES.replace("jobs/#", "tasks/#"));
    let mut victim = second.start("LIF001").await;
    let _survivor = first.start("CLU001").await;
    first.expect(STATUS, "in [[route]]; make them equal").await;
    second.configure(&key, &servers, TABLES);
    assert!(second.command(&["reload"]).await.0);
    let is_settled = || async {
        let cluster = &first.status().await["cluster"];
        let gateways = cluster["gateways"].as_array()?;
        let is_fine =
            |gateway: &Value| gateway["problem"].is_null() && gateway["state"] == "running";
        gateways.iter().all(is_fine).then_some(())
    };
    assert!(eventually_some(is_settled, TIMEOUT).await.is_some());
    Client::subscribe_offline(second.mqtt).await;
    let mut device = Client::connect(second.mqtt, "device").await;
    device
        .request(&publish("plant/1", 1, b"kept"))
        .await
        .unwrap();
    // This message waits in the spool of a path's reader.
    second.expect(&["routes", "pause", "out"], "paused").await;
    device.request(&publish("in", 2, b"spooled")).await.unwrap();
    second.expect(&["routes", "pause", "jobs"], "paused").await;
    let ban = ["bans", "add", "client-id:thief"];
    first.expect(&ban, "is a standby").await;
    assert!(second.command(&ban).await.0);
    let assert_is_paused = async |route| {
        let show = ["routes", "show", route];
        first.expect(&show, r#""state": "paused""#).await;
    };

    victim.kill().unwrap();
    let killed_at = Instant::now();
    assert_is_paused("jobs").await;
    // The lease would end 18 to 20 s after the kill.
    assert!(killed_at.elapsed() < Duration::from_secs(17));

    let renamed = TABLES.replace("name = 'jobs'", "name = 'work'\nid = 'jobs'");
    first.configure(&key, &servers, &renamed);
    assert!(first.command(&["reload"]).await.0);
    assert_is_paused("work").await;

    // The gateway restarts when it loses the log, and must not read these edits then.
    let pem = std::fs::read(&key).unwrap();
    for file in [&key, &passwords[0]] {
        std::fs::write(file, "a mistake").unwrap();
    }
    first.configure(&key, &servers, &format!("{TABLES}\ntyping = 'mistake'"));
    assert!(!first.command(&["reload"]).await.0);
    let nats = NatsClient::connect(&servers[0]).await;
    for stream in ["MEMBERS", "CLUSTER"] {
        let delete = format!("STREAM.DELETE.WEIDA_{stream}_plant");
        assert_eq!(nats.api_request(&delete, json!({})).await["success"], true);
    }
    first.expect(STATUS, "cluster recover").await;
    assert!(!first.command(&["status", "--ready"]).await.0);

    first.configure(&key, &servers, &renamed);
    std::fs::write(&key, pem).unwrap();
    std::fs::write(&passwords[0], "").unwrap();
    let backup = first.folder.path().join("backup");
    let (is_ok, output) = (first.command(&["store", "backup", backup.to_str().unwrap()])).await;
    assert!(!is_ok && output.contains("has lost data"), "{output}");
    // The copy of a stopped gateway may be outdated.
    let (is_ok, output) = second.command(&["cluster", "recover"]).await;
    assert!(!is_ok && output.contains("start all gateways"), "{output}");
    let (is_ok, output) = first.command(&["cluster", "recover"]).await;
    assert!(
        is_ok && output.contains("the store was restored"),
        "{output}"
    );
    let mut reader = Client::connect(first.mqtt, "reader").await;
    assert_eq!(reader.next_message().await.unwrap(), b"kept");
    assert_is_paused("work").await;
    assert!(first.command(&["routes", "resume", "out"]).await.0);
    assert_eq!(reader.next_message().await.unwrap(), b"spooled");
    let mut device = Client::connect(first.mqtt, "device").await;
    device.request(&publish("in", 3, b"live")).await.unwrap();
    assert_eq!(reader.next_message().await.unwrap(), b"live");
    first.expect(&["bans"], "thief").await;
    assert!(
        first
            .folder
            .path()
            .join("data/cluster-copy.replaced")
            .is_dir()
    );

    // A pause ends with its route.
    let other = TABLES.replace("jobs", "tasks");
    for tables in [&other, &renamed] {
        first.configure(&key, &servers, tables);
        assert!(first.command(&["reload"]).await.0);
    }
    let (is_ok, output) = first.command(&["routes", "show", "work"]).await;
    assert!(
        is_ok && !output.contains(r#""state": "paused""#),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_stream_or_a_copy_continues_empty_once_its_loss_is_accepted() {
    const CLUSTER: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1\n\
        bind = '127.0.0.1:0'";
    let servers = [NatsServer::start(NatsVersion::Current).await];
    let site = Site::new();
    site.configure(&site.folder.path().join("key"), &servers, CLUSTER);
    let send_and_receive = async |payload: &[u8]| {
        let mut reader = Client::connect(site.mqtt, "reader").await;
        assert!(!reader.has_session);
        reader.request(&subscribe("plant/#")).await.unwrap();
        let mut device = Client::connect(site.mqtt, "device").await;
        let exactly_once = [&encode_string("plant/1")[..], &[0, 1], payload].concat();
        device.request(&packet(0x34, &exactly_once)).await.unwrap();
        device.request(&packet(0x62, &[0, 1])).await.unwrap();
        assert_eq!(reader.next_message().await.unwrap(), payload);
    };
    let mut gateway = site.start("LIF001").await;
    send_and_receive(b"1").await;
    gateway.stop(TIMEOUT).await.unwrap();

    let nats = NatsClient::connect(&servers[0]).await;
    let deleted = nats.api_request("STREAM.DELETE.WEIDA_CLUSTER_plant", json!({}));
    assert_eq!(deleted.await["success"], true);
    std::fs::remove_dir_all(site.folder.path().join("data/cluster-copy")).unwrap();
    let _gateway = site.start("CLU006").await;
    site.expect(&["cluster", "recover"], "add `--accept-loss`")
        .await;
    let (is_ok, output) = site.command(&["cluster", "recover", "--accept-loss"]).await;
    assert!(
        is_ok && output.contains("the store continues empty"),
        "{output}"
    );
    send_and_receive(b"2").await;
}
