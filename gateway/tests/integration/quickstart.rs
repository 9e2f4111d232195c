//! End-to-end tests of the `quickstart` command and its demo.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use weida::{Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::{Gateway, Signal, TIMEOUT, eventually_some};

use crate::common::quickstart::{Api, Quickstart, edit, quickstart};

async fn status(url: &str, flag: &str) -> Option<i32> {
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["status", "--url", url, flag])
        .output()
        .await
        .expect("the binary starts");
    output.status.code()
}

#[tokio::test]
async fn demo_sends_a_message_each_way_and_stops_cleanly() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut gateway = Quickstart::start(&quickstart(&data, &["--json", "--demo"]));
    let line = gateway.json().await;
    assert_eq!(line["schema"], 1);
    let fingerprint = line["fingerprint"].as_str().unwrap();
    assert!(
        line["weida"]
            .as_str()
            .unwrap()
            .starts_with(&format!("weida://{fingerprint}@127.0.0.1:"))
    );
    assert_ne!(line["mqtt"], "127.0.0.1:0");
    let demo = line["demo"].as_array().unwrap();
    let flows: Vec<(&str, &str, &str)> = demo
        .iter()
        .map(|flow| {
            (
                flow["sent"].as_str().unwrap(),
                flow["arrived"].as_str().unwrap(),
                flow["payload"].as_str().unwrap(),
            )
        })
        .collect();
    assert_eq!(
        flows,
        // Through the path to a peer, to ZeroMQ and to MQTT, and directly from a peer.
        [
            ("plant/demo/temp", "plant.demo.temp", "21.5"),
            ("plant/demo/speed", "plant.demo.speed", "21.5"),
            ("plant.demo.load", "copy/plant/demo/load", "21.5"),
            ("valves.7.set", "valves/7/set", "21.5"),
            ("plant.demo.plan", "plant.demo.plan", "21.5"),
        ]
    );

    let admin = line["admin"].as_str().unwrap();
    assert_eq!(
        (
            status(admin, "--ready").await,
            status(admin, "--live").await
        ),
        (Some(0), Some(0))
    );
    assert_eq!(status(admin, "--json").await, Some(0));
    let key = std::fs::metadata(data.join("identity.key")).unwrap();
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777,
        0o600
    );

    assert_eq!(gateway.stop().await.code(), Some(0));
    assert_eq!(status(admin, "--ready").await, Some(7));

    // A restart in the same folder keeps the identity.
    let mut again = Quickstart::start(&quickstart(&data, &["--json"]));
    assert_eq!(again.json().await["fingerprint"], fingerprint);
    assert_eq!(again.stop().await.code(), Some(0));
}

#[tokio::test]
async fn quickstart_prints_commands_to_try() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &[]));
    let mut text = String::new();
    while !text.contains("weida send --topic") {
        text += &gateway.line().await;
        text.push('\n');
    }
    for command in [
        "weida sub --filter 'plant.#' 'weida://sha256:",
        "mosquitto_pub -h 127.0.0.1 -p ",
        "mosquitto_sub ",
    ] {
        assert!(text.contains(command), "{text}");
    }
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn address_flag_that_conflicts_with_an_edited_file_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    edit(folder.path(), &[("1MiB", "2MiB")]);
    let data = folder.path().to_str().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
        .args(["quickstart", "--data-dir", data, "--mqtt", "127.0.0.1:1"])
        .output()
        .await
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("--mqtt conflicts with") && stderr.contains("(127.0.0.1:0)"),
        "{stderr}"
    );
}

#[tokio::test]
async fn port_in_use_is_reported_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--json"]));
    gateway.json().await;
    assert_eq!(gateway.stop().await.code(), Some(0));
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().to_string();
    let file = folder.path().join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let (before, admin) = text.split_once("[admin]").unwrap();
    let admin = admin.replacen("127.0.0.1:0", &taken, 1);
    std::fs::write(&file, format!("{before}[admin]{admin}")).unwrap();
    let data = folder.path().to_str().unwrap();
    let file = file.to_str().unwrap();
    for (arguments, advice) in [
        (["quickstart", "--data-dir", data], "delete the file"),
        (["run", "--config", file], "another weida-gateway"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(arguments)
            .env_remove("WEIDA_GATEWAY_CONFIG")
            .kill_on_drop(true)
            .output();
        let output = timeout(TIMEOUT, output).await.expect("it ends").unwrap();
        let messages = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{messages}");
        assert!(
            messages.contains(&taken) && messages.contains(advice),
            "{messages}"
        );
    }
}

#[tokio::test]
async fn unreachable_nats_server_is_an_error_that_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let arguments = quickstart(folder.path(), &["--demo", "--nats", "127.0.0.1:1"]);
    let (code, stderr) = Quickstart::start(&arguments).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let error = "demo flow mqtt-to-nats failed: receiver: NATS server 127.0.0.1:1";
    assert!(stderr.contains(error), "{stderr}");
}

#[tokio::test]
async fn signal_during_startup_exits_0() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.toml");
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--demo"]));
    // The file is written before the supervisor starts.
    let deadline = Instant::now() + TIMEOUT;
    while !file.exists() {
        assert!(Instant::now() < deadline, "no configuration was written");
        sleep(Duration::from_millis(1)).await;
    }
    gateway.signal(Signal::Int);
    assert_eq!(gateway.wait().await.code(), Some(0));
}

#[tokio::test]
async fn dashboard_needs_the_token_that_is_printed_only_at_a_terminal() {
    let pause = "routes/mqtt-to-weida:pause";
    for more in [&["--log", "debug"][..], &["--demo"]] {
        let folder = tempfile::tempdir().unwrap();
        let (mut gateway, mut api) = Api::start(folder.path(), more).await;
        let file = folder.path().join("admin_token");
        assert_eq!(
            gateway.line().await,
            format!("  Token in   {}", file.display())
        );
        api.call("POST", pause).await;
        api.authorization.clear();
        for (method, path) in [("POST", pause), ("GET", "config")] {
            assert_eq!(api.request(method, path, &api.same_origin()).await.0, "401");
        }
        gateway.signal(Signal::Term);
        assert_eq!(gateway.wait().await.code(), Some(0));
        let output = [gateway.process.stdout(), gateway.process.stderr()].concat();
        let token = std::fs::read_to_string(file).unwrap();
        assert!(!output.concat().contains(token.trim_end()));
    }
}

#[tokio::test]
async fn second_start_leaves_a_running_gateway_alone() {
    let folder = tempfile::tempdir().unwrap();
    let (first, _) = Api::start(folder.path(), &[]).await;
    let read = || std::fs::read_to_string(folder.path().join("gateway.toml")).unwrap();
    let before = read();
    let second = Quickstart::start(&quickstart(folder.path(), &["--demo"]));
    let (code, stderr) = second.output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("another gateway is using"), "{stderr}");
    assert_eq!(read(), before);
    assert_eq!(first.stop().await.code(), Some(0));
}

/// `run` rejects the same files as `check`, and creates no data directory.
#[tokio::test]
async fn run_uses_the_same_check() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/check");
    let invoke = async |command: &str| {
        Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args([command, "--config", "many-at-once.toml"])
            .current_dir(&folder)
            .env_clear()
            .output()
            .await
            .unwrap()
    };
    let run = invoke("run").await;
    let check = invoke("check").await;
    assert_eq!(run.status.code(), Some(3));
    assert_eq!(
        (run.status.code(), run.stderr),
        (check.status.code(), check.stderr)
    );
    assert!(!folder.join("data").exists());
}

#[tokio::test]
async fn invalid_log_filter_exits_2() {
    let folder = tempfile::tempdir().unwrap();
    let mut gateway = Quickstart::start(&quickstart(folder.path(), &["--log", "loud"]));
    assert_eq!(gateway.wait().await.code(), Some(2));
}

#[tokio::test]
async fn failing_log_output_does_not_stop_the_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let full = Gateway::builder().wrapper(["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"]);
    let arguments = quickstart(folder.path(), &["--json", "--demo", "--log", "trace"]);
    let mut gateway = Quickstart::start_with(&full.arguments(arguments));
    let line = gateway.json().await;
    assert_eq!(line["demo"].as_array().unwrap().len(), 5);
    let admin = line["admin"].as_str().unwrap();
    assert_eq!(status(admin, "--ready").await, Some(0));
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn commands_find_the_demo_from_its_working_directory_and_its_data_directory() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("weida-gateway-data");
    let mut gateway = Quickstart::start(&quickstart(&data, &["--json", "--demo"]));
    gateway.json().await;
    for directory in [folder.path(), &data] {
        for command in [
            "status",
            "routes list",
            "store status",
            "identity show",
            "reload",
        ] {
            let output = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
                .args(command.split(' '))
                .env_remove("WEIDA_GATEWAY_CONFIG")
                .current_dir(directory)
                .output();
            let output = output.await.unwrap();
            assert!(output.status.success(), "{command}: {output:?}");
        }
    }
    assert!(gateway.stop().await.success());
}

#[tokio::test]
async fn demo_continues_while_a_message_of_the_user_waits_for_a_subscriber() {
    let mut gateway = Gateway::quickstart(&["--demo"]).await;
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let url = format!("{}/to-mqtt", gateway.weida);
    pusher.connect(&url).await.unwrap();
    let meta = TransferMeta::default().with_topic("cmd.7.open");
    pusher.send_with(meta, b"open".as_slice()).await.unwrap();

    let count = async |field: &str| gateway.get("routes/weida-to-mqtt").await[field].as_u64();
    let before = count("delivered").await.unwrap();
    let has_continued = || async { count("delivered").await.filter(|now| *now > before + 10) };
    assert!(eventually_some(has_continued, TIMEOUT).await.is_some());
    assert!(count("delivered").await < count("received").await);

    // The message is kept, and the demo starts only when each flow has delivered.
    gateway.signal(Signal::Term);
    gateway.wait_for_exit(TIMEOUT).await;
    gateway.restart().await;
    runtime.close_now().await;
}
