//! What earlier releases left behind: their configuration loads, and their store gives back everything that it was trusted with.
//! [gateway 7.5, 17]
//!
//! `compat-tests/upgrade` has a folder for each minor release, written by it. `WEIDA_WRITE_UPGRADE=1` writes the one of this release
//! again, before the test reads it.

use std::path::{Path, PathBuf};

use weida_testkit::{Process, Ready, bin, eventually, free_port};

use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, finish};

/// Messages that wait, in the spool and in a session each.
const KEPT: usize = 20;

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("upgrade")
}

fn configuration(release: &Path, peer: &Peer) -> String {
    let url = format!("weida://{}@{}/readings", peer.fingerprint, peer.address);
    let text = std::fs::read_to_string(release.join("gateway.toml")).unwrap();
    text.replace("PEER", &url)
        .replace("ADMIN", &free_port().to_string())
}

async fn mosquitto_pub(port: u16, more: &[&str], lines: &str) {
    let port = port.to_string();
    let publish = [&["-p", &port, "-q", "1"], more].concat();
    let (code, _, said) = finish("mosquitto_pub", &publish, lines.as_bytes()).await;
    assert_eq!(code, Some(0), "{said}");
}

/// The session that has messages in it.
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
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap()
}

async fn tar(arguments: &[&str]) {
    let (code, _, said) = finish("tar", arguments, b"").await;
    assert_eq!(code, Some(0), "{said}");
}

/// Leaves what the test wants to find: messages for a peer that is away, for a session that is away, a retained one and a dead letter.
async fn write(release: &Path) {
    let peer = Peer::start().await;
    let folder = tempfile::tempdir().unwrap();
    let gateway = Gateway::run_in(folder.path().to_owned(), &configuration(release, &peer)).await;
    // This peer never says that it has accepted anything.
    mosquitto_pub(gateway.mqtt_port, &["-t", "orders", "-m", "77"], "").await;
    peer.leave().await;
    drop(reader(gateway.mqtt_port).await);
    let lines: String = (0..KEPT).map(|number| format!("{number}\n")).collect();
    for topic in ["plant/7/count", "kept/x"] {
        mosquitto_pub(gateway.mqtt_port, &["-t", topic, "-l"], &lines).await;
    }
    mosquitto_pub(gateway.mqtt_port, &["-t", "state", "-r", "-m", "on"], "").await;
    let mut gateway = gateway;
    gateway.process.stop(PATIENCE).await.unwrap();
    let (data, archive) = (folder.path().to_str().unwrap(), release.join("data.tar.gz"));
    let files = ["data/identity.key", "data/store.redb"];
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

/// The store and the configuration of each release that may be replaced by this one: warnings at most, and nothing is missing.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_35_an_earlier_release_can_be_replaced() {
    if std::env::var_os("WEIDA_WRITE_UPGRADE").is_some() {
        write(&releases().join("0.2")).await;
    }
    let mut seen = 0;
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
        let (code, _, said) = finish(bin("weida-gateway").unwrap(), &check, b"").await;
        assert_eq!(code, Some(0), "{}: {said}", release.display());
        peer.leave().await;
        let gateway = Gateway::run_in(folder, &text).await;
        peer.come_back().await;
        let all = eventually(|| peer.distinct() == KEPT, PATIENCE).await;
        assert!(
            all,
            "{} of {KEPT} were delivered from the spool",
            peer.distinct()
        );
        assert!(peer.order().is_sorted(), "{:?}", peer.order());
        let reader = reader(gateway.mqtt_port).await;
        let last = format!("got kept/x {}", KEPT - 1);
        let last = reader.line(&last, PATIENCE).await;
        assert!(last.is_some(), "{:?}", reader.stdout());
        let got = reader.stdout();
        let got = got.iter().filter(|line| line.starts_with("got ")).count();
        assert_eq!(got, KEPT, "each message of the session once");
        let port = gateway.mqtt_port.to_string();
        let state = ["-p", &port, "-t", "state", "-C", "1", "-W", "10"];
        let (_, state, _) = finish("mosquitto_sub", &state, b"").await;
        assert_eq!(state, "on");
        let show = [&check[..2], &["routes", "dead", "show", "orders.0"]].concat();
        let (_, letter, said) = finish(bin("weida-gateway").unwrap(), &show, b"").await;
        assert!(letter.contains(r#""payload": "77""#), "{letter}{said}");
        gateway.law_holds().await;
        println!(
            "{}: {KEPT} spilled, {got} of a session, 1 retained, 1 dead letter",
            release.display()
        );
        seen += 1;
    }
    assert!(seen > 0, "there is a release to replace");
}
