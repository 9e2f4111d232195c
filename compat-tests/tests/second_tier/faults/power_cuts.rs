//! Power cuts and a read-only disk, with the data folder on a loop device. These tests need root.
//! Only `compat-tests/long power-cuts` runs them.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::testing::{Client, ConnectOptions};
use weida_testkit::{Gateway, TIMEOUT, free_port};

const CUTS: usize = 20;
const QUEUED: &str = r#"weida_gateway_route_queued{route="up"}"#;

/// An ext4 file system in the file `image`, mounted at `data`.
struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.run("mkdir data && truncate -s 256M image && mkfs.ext4 -q image");
        disk.mount("rw");
        disk
    }

    fn folder(&self) -> &Path {
        self.0.path()
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(self.folder());
        command
    }

    fn run(&self, script: &str) {
        let status = self.shell(script).status().unwrap();
        assert!(status.success(), "`{script}` failed; it needs root");
    }

    /// The long commit interval keeps the journal from saving what the gateway has not synced.
    fn mount(&self, mode: &str) {
        self.run(&format!("mount -o loop,commit=600,{mode} image data"));
    }

    /// Kills the gateway, and continues with only what has reached the device.
    fn cut_power(&self, mut gateway: Gateway) {
        gateway.process.kill().unwrap();
        drop(gateway);
        self.run("cp --sparse=always image cut && umount data && mv cut image");
        self.mount("rw");
    }

    /// Starts a gateway with a spool for `up` whose destination is down.
    async fn start(&self, sync: &str) -> Gateway {
        let file = self.folder().join("gateway.toml");
        let config = std::fs::read_to_string(file).unwrap_or_else(|_| config(sync));
        Gateway::run_in(self.folder().to_owned(), &config).await
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.shell("umount --lazy data").status());
    }
}

fn config(sync: &str) -> String {
    let port = free_port();
    let listener_port = free_port();
    format!(
        "gateway.data_dir = 'data'\nadmin.bind = '127.0.0.1:0'\nstore.sync = '{sync}'\n\
         [[listener]]\nname = 'mqtt'\nprotocol = 'mqtt'\nbind = '127.0.0.1:{listener_port}'\n\
         auth = ['anonymous']\nanonymous_sessions = true\nsession_expiry_max = '1h'\n\
         mqtt.durable_sessions = 'best-effort'\n\
         [[acl]]\nprincipals = ['anonymous']\npublish = ['#']\nsubscribe = ['#']\n\
         [[broker]]\nname = 'far'\nurl = 'mqtt://127.0.0.1:{port}'\n\
         [[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 'up' }}\n\
         to = {{ broker = 'far' }}\noverflow = 'spill'\n"
    )
}

async fn reader(address: SocketAddr) -> Client {
    Client::connect(
        address,
        ConnectOptions::v5("reader").not_clean().expiry(3600),
    )
    .await
}

/// Starts a gateway that has an offline session subscribed to `down`, with all of that on the disk.
async fn start_with_session(disk: &Disk, sync: &str) -> Gateway {
    let mut gateway = disk.start(sync).await;
    let mut client = reader(gateway.mqtt_address()).await;
    client.subscribe("down", QoS::AtLeastOnce).await;
    drop(client);
    gateway.stop().await;
    drop(gateway);
    disk.run("sync -f data");
    disk.start(sync).await
}

/// Publishes a message for the spool and one for the session, and waits for both acknowledgements.
async fn publish(client: &mut Client, number: usize) {
    for topic in ["up", "down"] {
        let payload = number.to_string();
        let reason = client.publish_acked(topic, payload.as_bytes()).await;
        let is_accepted = matches!(
            reason,
            ReasonCode::Success | ReasonCode::NoMatchingSubscribers
        );
        assert!(is_accepted, "{reason:?}");
    }
}

/// Cuts the power repeatedly. Returns the last gateway and the number of acknowledged messages.
async fn publish_across_cuts(disk: &Disk, sync: &str) -> (Gateway, usize) {
    let mut gateway = start_with_session(disk, sync).await;
    let mut acknowledged = 0;
    for cut in 0..CUTS {
        let mut client = Client::connect(gateway.mqtt_address(), ConnectOptions::v5("w")).await;
        for _ in 0..=cut * 7 % 30 {
            publish(&mut client, acknowledged).await;
            acknowledged += 1;
        }
        disk.cut_power(gateway);
        gateway = disk.start(sync).await;
    }
    (gateway, acknowledged)
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cuts_lose_no_acknowledged_message() {
    let disk = Disk::new();
    let (gateway, acknowledged) = publish_across_cuts(&disk, "group").await;
    gateway.wait_for_metric(QUEUED, acknowledged as f64).await;
    let mut client = reader(gateway.mqtt_address()).await;
    for number in 0..acknowledged {
        let message = client.next_message().await;
        assert_eq!(message.payload, number.to_string().as_bytes());
        client.acknowledge(&message).await;
    }
}

/// The control, which shows that a cut discards what was not synced.
#[tokio::test(flavor = "multi_thread")]
async fn power_cuts_without_syncs_lose_messages_but_not_the_store() {
    let disk = Disk::new();
    let (gateway, acknowledged) = publish_across_cuts(&disk, "off").await;
    assert!(gateway.metric(QUEUED).await.unwrap() < acknowledged as f64);
    assert!(reader(gateway.mqtt_address()).await.session_present());
}

#[tokio::test(flavor = "multi_thread")]
async fn store_without_syncs_keeps_what_is_older_than_30_seconds() {
    let disk = Disk::new();
    let gateway = start_with_session(&disk, "off").await;
    let mut client = Client::connect(gateway.mqtt_address(), ConnectOptions::v5("w")).await;
    publish(&mut client, 0).await;
    tokio::time::sleep(Duration::from_secs(32)).await;
    disk.cut_power(gateway);
    disk.start("off").await.wait_for_metric(QUEUED, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_runs_on_a_read_only_disk_and_recovers_with_it() {
    let disk = Disk::new();
    let gateway = start_with_session(&disk, "group").await;
    let address = gateway.mqtt_address();
    let mut client = Client::connect(address, ConnectOptions::v5("w")).await;
    publish(&mut client, 0).await;
    disk.cut_power(gateway);
    disk.run("mount -o remount,ro data");

    let gateway = disk.start("group").await;
    gateway.wait_for_metric(QUEUED, 1.0).await;
    // The disk cannot hold the admin socket, and without a token the status shows no reasons.
    gateway
        .wait_for_page("/api/v1/status", "store_failing", TIMEOUT)
        .await;
    let error = gateway.wait_for_log("STO001").await["err"].to_string();
    assert!(error.contains("Read-only file system"), "{error}");
    let mut client = Client::connect(address, ConnectOptions::v5("w")).await;
    client.subscribe("live", QoS::AtMostOnce).await;
    client.publish("live", b"1", QoS::AtMostOnce).await;
    assert_eq!(client.next_message().await.payload, &b"1"[..]);

    disk.run("mount -o remount,rw data");
    gateway.wait_for_log("STO002").await;
    publish(&mut client, 1).await;
    disk.cut_power(gateway);
    disk.start("group").await.wait_for_metric(QUEUED, 2.0).await;
}
