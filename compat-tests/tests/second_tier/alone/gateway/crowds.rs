//! A whole fleet acts at once, with default settings in little memory.
//!
//! A seed draws a memory limit, a fleet, a reader of its readings, and the order and sizes of its
//! moments. The gateway may make clients wait. These invariants must hold:
//!
//! - The gateway's memory and the bytes in its accepted sockets stay within the limit.
//! - No client is refused or disconnected.
//! - Every acknowledged message arrives. The readings of one moment are below the 6 MiB that a
//!   subscriber may fall behind, and the route of the pictures can make their senders wait.
//! - The memory returns afterwards.
//!
//! At the end, devices with stored sessions drop off in a download at QoS 1 or 2. Their files cost no
//! memory, not even at a restart, and arrive when the devices return.
//!
//! `WEIDA_SEED` repeats one seed, and `WEIDA_SEEDS` sets their number.

mod device;
mod downloads;
mod plan;
mod readers;

use std::collections::HashMap;
use std::fs::read_to_string;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weida_testkit::{Gateway, TIMEOUT, TestCa, eventually};

use self::device::{Device, Entrance};
use self::plan::{Moment, Plan, Reader, Transport};
use self::readers::Readers;
use super::many_clients::allow_open_files;

const MIB: usize = 1 << 20;
/// The seeds of an ordinary run, which cover every transport and reader.
const SEEDS: u64 = 3;
/// The most handshakes at once, because this process must answer each of them in time.
const HANDSHAKES: usize = 200;
/// How long the devices leave a message unread or unfinished, as on a slow line.
const LINE_DELAY: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn fleet_that_acts_at_once_is_served_within_the_memory_limit() {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().unwrap());
    let seeds = match number("WEIDA_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("WEIDA_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        let plan = Plan::draw(seed);
        println!("WEIDA_SEED={seed}: {plan:?}");
        run(&plan).await;
    }
}

#[expect(clippy::print_stdout, reason = "the figures explain a failure")]
async fn run(plan: &Plan) {
    allow_open_files(plan.devices as u64 + 1024);
    let mut readers = Readers::start().await;
    let (mut gateway, entrance) = deploy(plan, &readers).await;
    readers.subscribe(plan.reader, &gateway, &entrance).await;
    let mut crowd = Crowd {
        office: entrance.connect("office").await,
        fleet: Vec::new(),
        entrance,
        readers,
    };
    crowd.connect(plan.devices).await;
    let pid = gateway.process.pid();
    let before = anonymous_bytes(pid);
    for (index, &moment) in plan.moments.iter().enumerate() {
        let name = format!("{moment:?}");
        within_limit(plan, &gateway, &name, crowd.play(index, moment)).await;
    }
    let downloads = downloads::interrupt(&crowd.entrance, &mut crowd.office, plan.downloads);
    within_limit(plan, &gateway, "Downloads", downloads).await;
    join_all(crowd.fleet.iter_mut().map(Device::ping)).await;
    let allowed = before + before / 2 + 16 * MIB;
    let has_returned = eventually(|| anonymous_bytes(pid) <= allowed, TIMEOUT).await;
    let after = anonymous_bytes(pid);
    println!("{} MiB before, {} MiB after", before / MIB, after / MIB);
    assert!(has_returned, "the gateway keeps the memory");

    let Crowd {
        entrance,
        readers,
        fleet,
        office,
    } = crowd;
    drop((readers, fleet, office));
    gateway.restart().await;
    let restarted = anonymous_bytes(gateway.process.pid());
    assert!(
        restarted <= allowed,
        "{} MiB after a restart",
        restarted / MIB
    );
    let entrance = entrance.moved_to(gateway.mqtt_address());
    let returns = downloads::finish(&entrance, plan.downloads);
    within_limit(plan, &gateway, "Returns", returns).await;
}

/// Runs one `step`, and asserts that the gateway stays within its memory meanwhile.
#[expect(clippy::print_stdout, reason = "the figures explain a failure")]
async fn within_limit(plan: &Plan, gateway: &Gateway, name: &str, step: impl Future<Output = ()>) {
    let mut peak = 0;
    tokio::select! {
        ended = timeout(3 * TIMEOUT, Box::pin(step)) => {
            ended.unwrap_or_else(|_| panic!("{name} has stalled"));
        }
        () = watch_memory(gateway.process.pid(), gateway.mqtt_port, &mut peak) => {}
    }
    println!("{name}: {} MiB at most", peak / MIB);
    assert!(peak <= plan.memory_mib * MIB, "{} MiB", peak / MIB);
}

/// Starts a gateway with the thresholds that it derives from the limit of a container.
async fn deploy(plan: &Plan, readers: &Readers) -> (Gateway, Arc<Entrance>) {
    let builder = Gateway::builder().grace(Duration::ZERO);
    let authority = TestCa::new().unwrap();
    let certificate = authority.server(&["127.0.0.1"]).unwrap();
    certificate.write_to(&builder.path(""), "server").unwrap();
    let transport = match plan.transport {
        Transport::Plain => "",
        Transport::Tls => "tls = { cert_file = 'server.pem', key_file = 'server.key' }",
        Transport::WebSocket => "mqtt.websocket = {}",
    };
    let readings = match plan.reader {
        Reader::CleanSession | Reader::StoredSession => "",
        Reader::Weida => readers::WEIDA_PATH,
    };
    let webhook = readers.webhook;
    let high = plan.memory_mib * MIB / 100 * 75;
    let max = plan.memory_mib * MIB / 100 * 90;
    let builder = builder.config(&format!(
        r##"
gateway.data_dir = "data"
admin.bind = "127.0.0.1:0"
limits = {{ memory_high = "{high}B", memory_max = "{max}B" }}
[[listener]]
name = "devices"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["password"]
{transport}
[[credential]]
file = "users"
[[acl]]
principals = ["user:*"]
listener = "devices"
publish = ["#"]
subscribe = ["#"]
[[broker]]
name = "archive"
url = "http://{webhook}"
[[route]]
name = "pictures"
from = {{ listener = "devices", topic = "pictures/#" }}
to = {{ broker = "archive", path = "/pictures" }}
{readings}
"##
    ));
    let mut users = ["office", "reader", device::SHARED_LOGIN].join(" ");
    if plan.has_own_logins {
        users.extend((0..plan.devices).map(|number| format!(" d{number}")));
    }
    let generated = builder.stdout_of(&format!("passwd --file users generate {users}"));
    let passwords = generated.lines().filter_map(|line| line.split_once(':'));
    let passwords = passwords.map(|(user, password)| (user.to_owned(), password.to_owned()));
    let passwords = HashMap::from_iter(passwords);
    let gateway = builder.start().await;
    let entrance = Entrance::new(
        gateway.mqtt_address(),
        plan.transport,
        &authority,
        passwords,
    );
    (gateway, Arc::new(entrance))
}

struct Crowd {
    entrance: Arc<Entrance>,
    /// The client that sends the firmware.
    office: Device,
    fleet: Vec<Device>,
    readers: Readers,
}

impl Crowd {
    /// Connects the fleet. Each device takes over from its previous connection, if it has one.
    async fn connect(&mut self, devices: usize) {
        let mut previous = std::mem::take(&mut self.fleet).into_iter();
        let entrance = &self.entrance;
        let connections = stream::iter(0..devices).map(|number| {
            let previous = previous.next();
            async move {
                let mut device = entrance.connect(&format!("d{number}")).await;
                drop(previous);
                device.subscribe(&format!("commands/d{number}/#")).await;
                device
            }
        });
        self.fleet = connections.buffer_unordered(HANDSHAKES).collect().await;
    }

    async fn play(&mut self, index: usize, moment: Moment) {
        let firmware = format!("firmware/{index}");
        let mut acknowledged = Vec::new();
        match moment {
            Moment::Report { each, bytes } => {
                acknowledged = send(&mut self.fleet, "plant", each, bytes, Duration::ZERO).await;
            }
            Moment::Upload { devices, bytes } => {
                let (cameras, others) = self.fleet.split_at_mut(devices);
                let report = async {
                    sleep(LINE_DELAY / 2).await;
                    send(others, "plant", 1, 1000, Duration::ZERO).await
                };
                let upload = send(cameras, "pictures", 1, bytes, LINE_DELAY);
                let (pictures, readings) = tokio::join!(upload, report);
                acknowledged = [pictures, readings].concat();
            }
            Moment::Broadcast { devices, bytes } | Moment::Retained { devices, bytes } => {
                let is_retained = matches!(moment, Moment::Retained { .. });
                let receivers = &mut self.fleet[..devices];
                if is_retained {
                    self.office.announce(&firmware, bytes, true).await;
                }
                join_all(
                    receivers
                        .iter_mut()
                        .map(|device| device.subscribe(&firmware)),
                )
                .await;
                if !is_retained {
                    self.office.announce(&firmware, bytes, false).await;
                }
                sleep(LINE_DELAY).await;
                let received = join_all(receivers.iter_mut().map(Device::receive)).await;
                assert!(received.iter().all(|(_, length)| *length == bytes));
            }
            Moment::Reconnect => self.connect(self.fleet.len()).await,
        }
        self.readers.expect(&acknowledged).await;
    }
}

/// Has all `devices` publish at once, and returns the labels of the acknowledged messages.
async fn send(
    devices: &mut [Device],
    root: &str,
    each: usize,
    bytes: usize,
    delay: Duration,
) -> Vec<String> {
    let sent = devices.iter_mut();
    let sent = sent.map(|device| device.report(root, each, bytes, delay));
    join_all(sent).await.concat()
}

/// Keeps the most memory that the gateway has used in `peak`, until it is cancelled.
async fn watch_memory(pid: u32, port: u16, peak: &mut usize) {
    loop {
        let used = spawn_blocking(move || socket_bytes(port) + anonymous_bytes(pid));
        *peak = used.await.unwrap().max(*peak);
        sleep(Duration::from_millis(300)).await;
    }
}

/// Returns the memory of a process that the kernel cannot reclaim.
fn anonymous_bytes(pid: u32) -> usize {
    let status = read_to_string(format!("/proc/{pid}/status")).unwrap();
    let (_, rest) = status.split_once("RssAnon:").expect("the gateway runs");
    let kib = rest.split_whitespace().next().unwrap();
    kib.parse::<usize>().unwrap() << 10
}

/// Returns the bytes that wait in the sockets of a local port. The kernel's overhead comes on top.
fn socket_bytes(port: u16) -> usize {
    let port = format!("{port:04X}");
    let hex = |digits| usize::from_str_radix(digits, 16).unwrap();
    let mut total = 0;
    for line in read_to_string("/proc/net/tcp").unwrap().lines().skip(1) {
        // After the line's number, the columns have a fixed width.
        let (_, columns) = line.split_once(':').unwrap();
        if columns[10..14] == port {
            total += hex(&columns[32..40]) + hex(&columns[41..49]);
        }
    }
    total
}
