//! A deployment's load instead of a flood: each device has its own connection, and sends single
//! QoS 1 readings on a schedule to one subscriber.

#![expect(clippy::unwrap_used, reason = "a failed step ends the measurement")]
#![expect(
    clippy::disallowed_methods,
    reason = "the load runs on its own threads, in real time"
)]

use std::collections::HashSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, Process, Ready, TIMEOUT, bin, free_port, mosquitto, raw_mqtt};

use crate::bench_gateway;

const MOSQUITTO_SETTINGS: &str = "set_tcp_nodelay true\n";
/// The silence after which the remaining readings count as lost.
const LOST_AFTER: Duration = Duration::from_secs(5);
const TOPICS_PER_DEVICE: usize = 10;
/// About the size of a meter's JSON reading.
const PAYLOAD_BYTES: usize = 200;
const PUBLISH_QOS_1: u8 = 0x32;
const RETAIN: u8 = 0x01;

/// The programs between the devices and the subscriber. Gateways have their default settings.
#[derive(Debug, Clone, Copy)]
pub enum Setup {
    /// One Mosquitto.
    Mosquitto,
    /// The gateway's MQTT listener.
    Listener,
    /// Two Mosquittos, of which the first has a bridge to the second.
    MosquittoBridge,
    /// Two Mosquittos with a gateway between them.
    GatewayBridge,
    /// Two Mosquittos with a process between them that only copies bytes.
    RelayBridge,
}

/// The size of a run.
#[derive(Debug, Clone, Copy)]
pub struct DeviceLoad {
    /// The number of connections that publish.
    pub devices: usize,
    /// Readings per second, of all devices together.
    pub rate: u32,
    /// The number of readings, at least 1.
    pub readings: usize,
}

/// The result of a run.
#[derive(Debug)]
pub struct Measurement {
    /// The time from a device's write to the subscriber's read, for each reading that has arrived.
    /// Sorted.
    pub latencies: Vec<Duration>,
    /// The time from the first write to the last read.
    pub duration: Duration,
    /// The CPU time of all programs of the setup together.
    pub cpu_time: Duration,
}

/// The running programs of a [`Setup`].
struct Servers {
    device_port: u16,
    subscriber_port: u16,
    /// The brokers and the relay.
    processes: Vec<Process>,
    gateway: Option<Gateway>,
}

impl Servers {
    async fn start(setup: Setup, folder: &Path, wrapper: &[String]) -> Self {
        let first = free_port();
        let second = free_port();
        let mut servers = Self {
            device_port: first,
            subscriber_port: second,
            processes: Vec::new(),
            gateway: None,
        };
        match setup {
            Setup::Mosquitto => {
                servers.add_broker(folder, first, "").await;
                servers.subscriber_port = first;
            }
            Setup::Listener => {
                let gateway = start_gateway("", wrapper).await;
                servers.device_port = gateway.mqtt_address().port();
                servers.subscriber_port = servers.device_port;
                servers.gateway = Some(gateway);
            }
            Setup::MosquittoBridge => {
                let bridge =
                    format!("connection up\naddress 127.0.0.1:{second}\ntopic plant/# out 1\n");
                servers.add_broker(folder, second, "").await;
                servers.add_broker(folder, first, &bridge).await;
            }
            Setup::GatewayBridge => {
                servers.add_broker(folder, first, "").await;
                servers.add_broker(folder, second, "").await;
                servers.gateway = Some(start_gateway(&bridge_tables(first, second), wrapper).await);
            }
            Setup::RelayBridge => {
                servers.add_broker(folder, first, "").await;
                servers.add_broker(folder, second, "").await;
                let relay = Process::builder(bin("mqtt-relay").unwrap())
                    .args([first.to_string(), second.to_string()])
                    .ready(Ready::Line("subscribed".to_owned()));
                servers.processes.push(relay.spawn().await.unwrap());
            }
        }
        servers
    }

    async fn add_broker(&mut self, folder: &Path, port: u16, more_settings: &str) {
        let settings = [mosquitto::ANONYMOUS, MOSQUITTO_SETTINGS, more_settings].concat();
        let broker = mosquitto::start(folder, port, &settings).await;
        self.processes.push(broker);
    }

    fn cpu_time(&self) -> Duration {
        let gateway = self.gateway.as_ref().map(|gateway| &gateway.process);
        let processes = self.processes.iter().chain(gateway);
        processes.map(|process| process.cpu_time().unwrap()).sum()
    }
}

async fn start_gateway(tables: &str, wrapper: &[String]) -> Gateway {
    let builder = Gateway::builder().program(bench_gateway::program());
    builder
        .wrapper(wrapper)
        .config(&base_config(tables))
        .start()
        .await
}

fn bridge_tables(source_port: u16, destination_port: u16) -> String {
    format!(
        r#"
[[broker]]
name = "source"
url = "mqtt://127.0.0.1:{source_port}"

[[broker]]
name = "destination"
url = "mqtt://127.0.0.1:{destination_port}"

[[route]]
name = "readings"
from = {{ broker = "source", topic = "plant/#" }}
to = {{ broker = "destination" }}
"#
    )
}

/// Starts the programs of `setup`, and sends `load` through them.
///
/// # Panics
/// If a program does not start, or closes a connection.
pub async fn measure(setup: Setup, load: DeviceLoad) -> Measurement {
    let folder = tempfile::tempdir().unwrap();
    let servers = Servers::start(setup, folder.path(), &[]).await;
    send_load(&servers, load, || {}).await.0
}

/// Returns the gateway's user-space instructions per reading, without those that it needs for
/// being idle for the same time. Needs valgrind.
///
/// # Panics
/// As [`measure`] does, or if a reading is lost or `setup` has no gateway.
pub async fn count_instructions(setup: Setup, load: DeviceLoad) -> f64 {
    let folder = tempfile::tempdir().unwrap();
    let profile = folder.path().join("profile");
    let output = format!("--callgrind-out-file={}", profile.display());
    let wrapper = [
        "valgrind",
        "-q",
        "--tool=callgrind",
        "--fair-sched=yes",
        "--instr-atstart=no",
        &output,
    ];
    let servers = Servers::start(setup, folder.path(), &wrapper.map(str::to_owned)).await;
    let pid = servers.gateway.as_ref().unwrap().process.pid().to_string();
    let control = |option: &str| {
        let output = Command::new("callgrind_control")
            .args([option, &pid])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    // Each dump has the instructions since the one before.
    let dump = |number: &str| -> f64 {
        control("--dump");
        let text = std::fs::read_to_string(profile.with_extension(number)).unwrap();
        let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
        total.unwrap().parse().unwrap()
    };
    let (measurement, _devices) = send_load(&servers, load, || control("--instr=on")).await;
    assert_eq!(measurement.latencies.len(), load.readings);
    let busy = dump("1");
    tokio::time::sleep(measurement.duration).await;
    (busy - dump("2")) / load.readings as f64
}

/// Connects the clients, calls `on_start`, and sends `load`. The devices stay connected.
async fn send_load(
    servers: &Servers,
    load: DeviceLoad,
    on_start: impl FnOnce(),
) -> (Measurement, Vec<TcpStream>) {
    let mut devices = Vec::new();
    for number in 0..load.devices {
        devices.push(connect(servers.device_port, &format!("device-{number}")).await);
    }
    let mut subscriber = Subscriber::new(connect(servers.subscriber_port, "subscriber").await);

    // A retained message arrives as soon as a bridge has connected, however late that is.
    let probe = publish(PUBLISH_QOS_1 | RETAIN, "plant/probe", 1, b"probe");
    let mut prober = connect(servers.device_port, "prober").await;
    prober.write_all(&probe).unwrap();
    let waiting = tokio::task::spawn_blocking(move || {
        subscriber.next_payload();
        subscriber
    });
    let subscriber = waiting.await.unwrap();

    on_start();
    // Threads keep the schedule, because tokio's timer would send a burst every millisecond.
    let cpu_before = servers.cpu_time();
    let start = Instant::now();
    let receiving = tokio::task::spawn_blocking(move || subscriber.latencies(load.readings, start));
    let sending = tokio::task::spawn_blocking(move || {
        send_readings(&mut devices, load, start);
        devices
    });
    let devices = sending.await.unwrap();
    let (latencies, duration) = receiving.await.unwrap();
    let measurement = Measurement {
        latencies,
        duration,
        cpu_time: servers.cpu_time().saturating_sub(cpu_before),
    };
    (measurement, devices)
}

/// Returns a blocking connection with a clean session.
async fn connect(port: u16, client_id: &str) -> TcpStream {
    let (stream, code) = raw_mqtt::session(port, &raw_mqtt::connect(client_id, None)).await;
    assert_eq!(code, 0, "{client_id} is refused");
    let stream = stream.into_std().unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn publish(first_byte: u8, topic: &str, id: u16, payload: &[u8]) -> Vec<u8> {
    let mut body = raw_mqtt::encode_string(topic);
    body.extend_from_slice(&id.to_be_bytes());
    body.extend_from_slice(payload);
    raw_mqtt::packet(first_byte, &body)
}

/// Sends payloads that start with the nanoseconds since `start`. A device's few PUBACKs stay in its
/// socket's buffer.
fn send_readings(devices: &mut [TcpStream], load: DeviceLoad, start: Instant) {
    for index in 0..load.readings {
        let due = Duration::from_secs_f64(index as f64 / f64::from(load.rate));
        std::thread::sleep(due.saturating_sub(start.elapsed()));
        let device = index % load.devices;
        let turn = index / load.devices;
        let topic = format!("plant/{device}/{}", turn % TOPICS_PER_DEVICE);
        let id = (turn % 65_535) as u16 + 1;
        let mut payload = (start.elapsed().as_nanos() as u64).to_be_bytes().to_vec();
        payload.resize(PAYLOAD_BYTES, b' ');
        let packet = publish(PUBLISH_QOS_1, &topic, id, &payload);
        devices[device].write_all(&packet).unwrap();
    }
}

struct Subscriber {
    stream: BufReader<TcpStream>,
    pending_acks: Vec<u8>,
}

impl Subscriber {
    /// Subscribes to all readings at QoS 1.
    fn new(mut stream: TcpStream) -> Self {
        let body = [vec![0, 1], raw_mqtt::encode_string("plant/#"), vec![1]].concat();
        stream.write_all(&raw_mqtt::packet(0x82, &body)).unwrap();
        let mut subscriber = Self {
            stream: BufReader::new(stream),
            pending_acks: Vec::new(),
        };
        assert_eq!(subscriber.next_packet(), (0x90, vec![0, 1, 1]));
        subscriber
    }

    /// Returns the sorted latencies, and the time of the last arrival.
    fn latencies(mut self, readings: usize, start: Instant) -> (Vec<Duration>, Duration) {
        self.stream
            .get_ref()
            .set_read_timeout(Some(LOST_AFTER))
            .unwrap();
        let mut latencies = Vec::with_capacity(readings);
        // A duplicate must not hide a loss.
        let mut seen = HashSet::with_capacity(readings);
        let mut arrived_at = Duration::ZERO;
        while latencies.len() < readings && self.stream.fill_buf().is_ok() {
            // A bridge can repeat the probe, which is shorter than a timestamp.
            if let Some(timestamp) = self.next_payload().first_chunk::<8>()
                && seen.insert(*timestamp)
            {
                let sent_at = Duration::from_nanos(u64::from_be_bytes(*timestamp));
                arrived_at = start.elapsed();
                latencies.push(arrived_at.saturating_sub(sent_at));
            }
        }
        latencies.sort_unstable();
        (latencies, arrived_at)
    }

    /// Receives a message. Messages that arrive together are acknowledged in one write.
    fn next_payload(&mut self) -> Vec<u8> {
        let (first_byte, mut body) = self.next_packet();
        assert_eq!(first_byte & !RETAIN, PUBLISH_QOS_1);
        let id_offset = 2 + usize::from(u16::from_be_bytes([body[0], body[1]]));
        let id = u16::from_be_bytes([body[id_offset], body[id_offset + 1]]);
        self.pending_acks.extend(raw_mqtt::puback(id));
        if self.stream.buffer().is_empty() {
            self.stream.get_mut().write_all(&self.pending_acks).unwrap();
            self.pending_acks.clear();
        }
        body.split_off(id_offset + 2)
    }

    fn next_packet(&mut self) -> (u8, Vec<u8>) {
        let first_byte = self.next_byte();
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.next_byte();
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).unwrap();
        (first_byte, body)
    }

    fn next_byte(&mut self) -> u8 {
        let mut byte = [0];
        self.stream.read_exact(&mut byte).expect("a packet in time");
        byte[0]
    }
}
