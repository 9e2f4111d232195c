//! Upgrades from earlier releases: their configuration loads, and all data in their store is
//! recovered.
//!
//! `compat-tests/upgrade` has a directory for each minor release, written by that release.
//! `WEIDA_WRITE_UPGRADE=1` rewrites the one of the current release before the test reads it.

use std::path::{Path, PathBuf};

use weida_testkit::{Process, Ready, bin, eventually, free_port};

use crate::counting_peer::Peer;
use crate::harness::{Gateway, TIMEOUT, run_command};

/// The number of messages in the spool, and in the session.
const STORED: usize = 20;

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("upgrade")
}

fn configuration(release: &Path, peer: &Peer) -> String {
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = std::fs::read_to_string(release.join("gateway.toml")).unwrap();
    text.replace("PEER", &url)
        .replace("ADMIN", &free_port().to_string())
}

async fn mosquitto_pub(port: u16, extra: &[&str], lines: &str) {
    let port = port.to_string();
    let publish = [&["-p", &port, "-q", "1"], extra].concat();
    let (code, _, stderr) = run_command("mosquitto_pub", &publish, lines.as_bytes()).await;
    assert_eq!(code, Some(0), "{stderr}");
}

/// Starts the subscriber whose persistent session holds messages.
async fn reader(port: u16) -> Process {
    Process::builder("stdbuf")
        .args([
            "-oL",
            "mosquitto_sub",
            "-d",
            "-c",
            "-i",
            "reader",
            "-q",
            "1",
        ])
        .args(["-p", &port.to_string(), "-t", "kept/#", "-F", "got %t %p"])
        .ready(Ready::Line("Subscribed".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap()
}

async fn tar(arguments: &[&str]) {
    let (code, _, stderr) = run_command("tar", arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
}

/// Writes the fixture: spooled messages, messages of an offline session, a retained message and a
/// dead letter.
async fn write_fixture(release: &Path) {
    let peer = Peer::start().await;
    let folder = tempfile::tempdir().unwrap();
    let gateway = Gateway::run_in(folder.path().to_owned(), &configuration(release, &peer)).await;
    // The route's `when` cannot evaluate this payload.
    mosquitto_pub(gateway.mqtt_port, &["-t", "orders", "-m", "77"], "").await;
    peer.stop().await;
    drop(reader(gateway.mqtt_port).await);
    let lines: String = (0..STORED).map(|number| format!("{number}\n")).collect();
    for topic in ["plant/7/count", "kept/x"] {
        mosquitto_pub(gateway.mqtt_port, &["-t", topic, "-l"], &lines).await;
    }
    mosquitto_pub(gateway.mqtt_port, &["-t", "state", "-r", "-m", "on"], "").await;
    let mut gateway = gateway;
    gateway.process.stop(TIMEOUT).await.unwrap();
    let (data, archive) = (folder.path().to_str().unwrap(), release.join("data.tar.gz"));
    let files = ["data/identity.key", "data/store"];
    tar(&[
        &[
            "-C",
            data,
            "--owner=0",
            "--group=0",
            "-czf",
            archive.to_str().unwrap(),
        ],
        &files[..],
    ]
    .concat())
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_earlier_releases_is_recovered() {
    if std::env::var_os("WEIDA_WRITE_UPGRADE").is_some() {
        write_fixture(&releases().join("0.2")).await;
    }
    let mut releases_tested = 0;
    for release in std::fs::read_dir(releases()).unwrap() {
        let release = release.unwrap().path();
        let folder = tempfile::tempdir().unwrap().keep();
        let archive = release.join("data.tar.gz");
        tar(&[
            "-C",
            folder.to_str().unwrap(),
            "-xzf",
            archive.to_str().unwrap(),
        ])
        .await;
        let mut peer = Peer::start().await;
        let text = configuration(&release, &peer);
        let file = folder.join("gateway.toml");
        std::fs::write(&file, &text).unwrap();
        let check = ["--config", file.to_str().unwrap(), "check"];
        let (code, _, stderr) = run_command(bin("weida-gateway").unwrap(), &check, b"").await;
        assert_eq!(code, Some(0), "{}: {stderr}", release.display());
        peer.stop().await;
        let gateway = Gateway::run_in(folder, &text).await;
        peer.restart().await;
        let has_all = eventually(|| peer.distinct() == STORED, TIMEOUT).await;
        assert!(
            has_all,
            "{} of {STORED} were delivered from the spool",
            peer.distinct()
        );
        assert!(peer.order().is_sorted(), "{:?}", peer.order());
        let reader = reader(gateway.mqtt_port).await;
        let last = format!("got kept/x {}", STORED - 1);
        let last = reader.wait_for_line(&last, TIMEOUT).await;
        assert!(last.is_some(), "{:?}", reader.stdout());
        let received = reader.stdout();
        let received = received
            .iter()
            .filter(|line| line.starts_with("got "))
            .count();
        assert_eq!(received, STORED, "each message of the session once");
        let port = gateway.mqtt_port.to_string();
        let state = ["-p", &port, "-t", "state", "-C", "1", "-W", "10"];
        let (_, state, _) = run_command("mosquitto_sub", &state, b"").await;
        assert_eq!(state, "on");
        let show = [&check[..2], &["routes", "dead", "show", "orders.0"]].concat();
        let (_, dead_letter, stderr) = run_command(bin("weida-gateway").unwrap(), &show, b"").await;
        assert!(
            dead_letter.contains(r#""payload": "77""#),
            "{dead_letter}{stderr}"
        );
        gateway.assert_counters_balance().await;
        println!(
            "{}: {STORED} spilled, {received} of a session, 1 retained, 1 dead letter",
            release.display()
        );
        releases_tested += 1;
    }
    assert!(releases_tested > 0, "no release fixture was found");
}
