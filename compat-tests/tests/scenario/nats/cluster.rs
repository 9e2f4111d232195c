//! Active/standby gateways on a JetStream cluster.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use weida_testkit::{
    NatsServer, NatsVersion, Process, Ready, Signal, bin, eventually, eventually_some, free_port,
};

use super::NatsClient;
use crate::harness::{TIMEOUT, http_get, is_long, report, run_command};
use crate::raw_mqtt::{encode_string, packet, puback, publish};

/// The time within which some gateway must serve again after any fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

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
        let process = Process::builder(bin("weida-gateway").unwrap())
            .args(["--config", "gateway.toml", "--log", "info", "run"])
            .current_dir(self.folder.path())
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

    async fn status(&self) -> Value {
        let admin = format!("http://127.0.0.1:{}", self.admin);
        serde_json::from_str(&http_get(&admin, "/api/v1/status").await).unwrap()
    }
}

/// An MQTT 3.1.1 connection with a persistent session.
struct Client {
    stream: BufReader<TcpStream>,
    has_session: bool,
    /// The index of the gateway that accepted the connection.
    gateway: usize,
}

impl Client {
    /// Tries the gateways in turn, as a TCP load balancer does. A standby does not listen.
    async fn connect(ports: &[u16], id: &str) -> Self {
        let attempt = async |gateway: usize| {
            let stream = TcpStream::connect(("127.0.0.1", ports[gateway])).await?;
            let mut client = Self {
                stream: BufReader::new(stream),
                has_session: false,
                gateway,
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
            for gateway in 0..ports.len() {
                if let Ok(client) = attempt(gateway).await {
                    return client;
                }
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
        timeout(Duration::from_secs(3), read).await?
    }

    async fn request(&mut self, packet: &[u8]) -> io::Result<()> {
        self.stream.write_all(packet).await?;
        self.receive().await.map(drop)
    }

    /// Creates a session that subscribes to all readings, and disconnects.
    async fn subscribe_offline(ports: &[u16]) {
        let subscribe = [&[0, 1][..], &encode_string("plant/#"), &[1]].concat();
        while (Self::connect(ports, "reader").await)
            .request(&packet(0x82, &subscribe))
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

/// Publishes `DEVICE NUMBER` for ever, and counts the acknowledged messages.
async fn run_device(ports: Vec<u16>, device: usize, pause: Duration, count: Arc<AtomicU32>) {
    loop {
        let mut client = Client::connect(&ports, &format!("device-{device}")).await;
        let mut number = count.load(Ordering::Relaxed);
        assert!(client.has_session || number == 0, "a session was lost");
        let topic = format!("plant/{device}");
        let message = |number| publish(&topic, 1, format!("{device} {number}").as_bytes());
        while client.request(&message(number)).await.is_ok() {
            number += 1;
            count.store(number, Ordering::Relaxed);
            sleep(pause).await;
        }
    }
}

/// The number of different messages that arrived from each device.
#[derive(Default)]
struct Arrivals(BTreeMap<usize, u32>);

impl Arrivals {
    /// Checks that no message arrives for the first time before its predecessor.
    fn record(&mut self, payload: &[u8]) {
        let (device, number) = str::from_utf8(payload).unwrap().split_once(' ').unwrap();
        let (device, number): (usize, u32) = (device.parse().unwrap(), number.parse().unwrap());
        let count = self.0.entry(device).or_default();
        assert!(
            number <= *count,
            "{number} of device {device} came before {count}"
        );
        *count = (number + 1).max(*count);
    }

    fn include(&self, counts: &[u32]) -> bool {
        let mut counts = counts.iter().enumerate();
        counts.all(|(device, count)| self.0.get(&device).unwrap_or(&0) >= count)
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillGateway,
    DrainGateway,
    PauseGateway,
    KillServer,
    WipeServer,
    LoseQuorum,
}

/// Devices publish to a persistent session and to a route, while gateways and servers fail. The
/// long tier has 3,000 devices and the default lease.
#[tokio::test(flavor = "multi_thread")]
async fn faults_lose_no_acknowledged_message_and_keep_the_order() {
    use Fault::{DrainGateway, KillGateway, KillServer, LoseQuorum, PauseGateway, WipeServer};
    let (devices, pause, lease, rounds) = match is_long() {
        true => (3000, Duration::from_secs(3), 20, 3),
        false => (10, Duration::from_millis(50), 5, 1),
    };
    let mut servers = NatsServer::start_cluster(NatsVersion::Current, 3, "").await;
    let archive = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&archive).await;
    nats.create_stream("OUT", &["plant.>"]).await;
    let tables = format!(
        "[cluster]\nname = 'plant'\nbroker = 'nats'\nlease = '{lease}s'\n\
         [[broker]]\nname = 'archive'\nurl = '{}'\n\
         [[route]]\nname = 'up'\nfrom = {{ listener = 'devices', topic = 'plant/#' }}\n\
         to = {{ broker = 'archive', expect_stream = 'OUT' }}",
        archive.url()
    );
    let sites = [(); 3].map(|()| Site::new());
    let mut gateways = Vec::new();
    for site in &sites {
        site.configure(&sites[0].folder.path().join("key"), &servers, &tables);
        gateways.push(site.start("CLU001").await);
    }
    let ports = Vec::from_iter(sites.iter().map(|site| site.mqtt));
    Client::subscribe_offline(&ports).await;

    let counts = Vec::from_iter((0..devices).map(|_| Arc::<AtomicU32>::default()));
    let acknowledged = || Vec::from_iter(counts.iter().map(|count| count.load(Ordering::Relaxed)));
    let mut load = JoinSet::new();
    for (device, count) in counts.iter().enumerate() {
        load.spawn(run_device(ports.clone(), device, pause, Arc::clone(count)));
    }
    let all_make_progress = async || {
        let before = acknowledged();
        let has_advanced = || acknowledged().iter().zip(&before).all(|(a, b)| *a > b + 1);
        eventually(has_advanced, RECOVERY_TIMEOUT).await
    };
    assert!(all_make_progress().await);

    let faults = [
        KillGateway,
        DrainGateway,
        KillServer,
        PauseGateway,
        WipeServer,
        LoseQuorum,
    ];
    for (round, fault) in (0..rounds).flat_map(|round| faults.map(|fault| (round, fault))) {
        let active = Client::connect(&ports, "probe").await.gateway;
        let others = || Vec::from_iter(ports.iter().copied().filter(|port| *port != ports[active]));
        let start = Instant::now();
        match fault {
            KillGateway => drop(gateways[active].kill().unwrap()),
            DrainGateway => drop(gateways[active].stop(TIMEOUT).await.unwrap()),
            PauseGateway => gateways[active].signal(Signal::Stop).unwrap(),
            KillServer => servers[round].kill_and_restart().await,
            WipeServer => {
                let server = &mut servers[(round + 1) % 3];
                server.process.kill().unwrap();
                std::fs::remove_dir_all(server.dir().join("js")).unwrap();
                server.kill_and_restart().await;
            }
            LoseQuorum => {
                let mut signal = |signal| {
                    let stopped = servers.iter_mut().take(2);
                    stopped.for_each(|server| server.process.signal(signal).unwrap());
                };
                signal(Signal::Stop);
                sleep(Duration::from_secs(1)).await;
                let before = acknowledged();
                sleep(Duration::from_secs(lease)).await;
                let mut gains = acknowledged().into_iter().zip(before);
                // An acknowledgement may have been on its way.
                assert!(gains.all(|(now, before)| now <= before + 1));
                signal(Signal::Cont);
            }
        }
        let is_takeover = matches!(fault, KillGateway | DrainGateway | PauseGateway);
        Client::connect(&if is_takeover { others() } else { ports.clone() }, "probe").await;
        let serving = start.elapsed();
        match fault {
            KillGateway | DrainGateway => gateways[active] = sites[active].start("CLU001").await,
            PauseGateway => {
                gateways[active].signal(Signal::Cont).unwrap();
                assert!(
                    gateways[active]
                        .wait_for_line("CLU005", TIMEOUT)
                        .await
                        .is_some()
                );
            }
            KillServer | WipeServer | LoseQuorum => {}
        }
        assert!(
            all_make_progress().await,
            "{fault:?}: {:?}",
            load.try_join_next()
        );
        let result = format!(
            "serving after {serving:.1?}, all devices after {:.1?}",
            start.elapsed()
        );
        report(&format!("cluster of {devices} devices, {fault:?}"), &result);
    }
    load.shutdown().await;

    let (counts, mut session) = (acknowledged(), Arrivals::default());
    let mut reader = Client::connect(&ports, "reader").await;
    let mut reconnects = 0..10;
    while !session.include(&counts) {
        match reader.next_message().await {
            Ok(payload) => session.record(&payload),
            Err(error) => {
                assert!(
                    reconnects.next().is_some(),
                    "{error}: {:?} of {counts:?}",
                    session.0
                );
                reader = Client::connect(&ports, "reader").await;
            }
        }
    }
    let is_archived = || async {
        let (stored, mut stream) = (nats.message_count("OUT").await, Arrivals::default());
        for message in nats.read_stream("OUT", stored).await {
            stream.record(&message.payload);
        }
        stream.include(&counts).then_some(())
    };
    assert!(eventually_some(is_archived, TIMEOUT).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn single_gateway_moves_into_a_cluster_and_a_standby_with_its_key_takes_over() {
    const CLUSTER: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1";
    let servers = [NatsServer::start(NatsVersion::Current).await];
    let (first, second) = (Site::new(), Site::new());
    let key = first.folder.path().join("key");
    first.configure(&key, &servers, "");
    let mut single = first.start("LIF001").await;
    Client::subscribe_offline(&[first.mqtt]).await;
    let mut device = Client::connect(&[first.mqtt], "device").await;
    device
        .request(&publish("plant/1", 1, b"old"))
        .await
        .unwrap();
    single.stop(TIMEOUT).await.unwrap();

    first.configure(&key, &servers, CLUSTER);
    let (is_ok, output) = first.command(&["run"]).await;
    assert!(!is_ok && output.contains("cluster import"), "{output}");
    let (is_ok, output) = first.command(&["cluster", "import"]).await;
    assert!(is_ok, "{output}");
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
    let _standby = second.start("CLU001").await;
    assert_eq!(second.status().await["state"], "standby");
    assert!(!second.command(&["status", "--ready"]).await.0);
    let backup = second.folder.path().join("backup");
    for command in [
        &["sessions"][..],
        &["store", "backup", backup.to_str().unwrap()],
    ] {
        let (is_ok, output) = second.command(command).await;
        assert!(!is_ok && output.contains("is a standby"), "{output}");
    }
    let (_, output) = first.command(&["cluster", "status"]).await;
    assert!(output.contains("role      active"), "{output}");
    // A standby takes over with the configuration of its last reload.
    let extra = free_port();
    let listener = format!("name = 'extra'\nprotocol = 'mqtt'\nbind = '127.0.0.1:{extra}'");
    let tables = format!("{CLUSTER}\n[[listener]]\n{listener}\nauth = ['anonymous']");
    second.configure(&key, &servers, &tables);
    assert!(second.command(&["reload"]).await.0);

    assert!(active.stop(TIMEOUT).await.unwrap().success());
    let mut reader = Client::connect(&[second.mqtt], "reader").await;
    assert_eq!(reader.next_message().await.unwrap(), b"old");
    TcpStream::connect(("127.0.0.1", extra)).await.unwrap();
    let is_banned = || async { second.command(&["bans"]).await.1.find("thief") };
    assert!(eventually_some(is_banned, TIMEOUT).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_and_new_standbys_rebuild_the_store_from_a_compacted_log() {
    const CLUSTER: &str = "[cluster]\nname = 'plant'\nbroker = 'nats'\nreplicas = 1\nlease = '10s'";
    let servers = [NatsServer::start(NatsVersion::Current).await];
    let nats = NatsClient::connect(&servers[0]).await;
    let stream_state = async |key: &str| {
        let info = nats.api_request("STREAM.INFO.WEIDA_CLUSTER_plant", json!({}));
        info.await["state"][key].as_u64().unwrap()
    };
    let (first, second) = (Site::new(), Site::new());
    for site in [&first, &second] {
        site.configure(&first.folder.path().join("key"), &servers, CLUSTER);
    }
    let mut active = first.start("LIF001").await;
    let mut paused = second.start("CLU001").await;
    Client::subscribe_offline(&[first.mqtt]).await;
    let mut device = Client::connect(&[first.mqtt], "device").await;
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
    let mut reader = Client::connect(&[first.mqtt], "reader").await;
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
        let mut reader = Client::connect(&[site.mqtt], "reader").await;
        let (_, body) = reader.receive().await.unwrap();
        assert!(body.ends_with(b"queued"), "{body:?}");
    };
    active.stop(TIMEOUT).await.unwrap();
    assert_has_queued_message(&second).await;
    let _new = first.start("CLU001").await;
    paused.stop(TIMEOUT).await.unwrap();
    assert_has_queued_message(&first).await;
}
