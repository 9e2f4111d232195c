//! The cookbook's recipe for Home Assistant, between two Mosquitto brokers.

use std::time::Duration;

use tokio::time::sleep;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, TIMEOUT, free_port, mosquitto, run_command};

/// Runs one of Mosquitto's clients, and returns its output.
async fn client(program: &str, port: u16, arguments: &str, input: &[u8]) -> String {
    let arguments = format!("-h 127.0.0.1 -p {port} -q 1 {arguments}");
    let arguments = Vec::from_iter(arguments.split(' '));
    let (code, out, stderr) = run_command(program, &arguments, input).await;
    assert_eq!(code, Some(0), "{stderr}");
    out
}

#[tokio::test(flavor = "multi_thread")]
async fn recipe_carries_a_large_device_list_and_no_old_command() {
    let [zigbee, home] = [free_port(), free_port()];
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let start =
        |index: usize, port| mosquitto::start(folders[index].path(), port, mosquitto::ANONYMOUS);
    let _home = start(0, home).await;
    let page = include_str!("../../../../docs/cookbook.md");
    let (_, recipe) = page
        .split_once("## Home Assistant across a bridge")
        .unwrap();
    let config = recipe.split("```").nth(1).unwrap().strip_prefix("toml");
    let config = (config.unwrap())
        .replace(
            "mqtts://zigbee.example",
            &format!("mqtt://127.0.0.1:{zigbee}"),
        )
        .replace("mqtt://localhost", &format!("mqtt://127.0.0.1:{home}"))
        .replace("timeout = \"10s\"", "timeout = \"2s\"");
    let gateway = Gateway::run(&base_config(&format!(
        "[store]\nmin_free_disk = '0B'\n{config}"
    )))
    .await;

    // zigbee2mqtt's broker is down. The command is retained, so that the route cannot miss it.
    client(
        "mosquitto_pub",
        home,
        "-r -t zigbee2mqtt/gate/set -m OPEN",
        b"",
    )
    .await;
    let commands = "/api/v1/routes/commands";
    gateway
        .wait_for_page(commands, "\"received\":1,", TIMEOUT)
        .await;
    client("mosquitto_pub", home, "-r -t zigbee2mqtt/gate/set -n", b"").await;

    gateway
        .wait_for_page(commands, "\"received\":2,", TIMEOUT)
        .await;
    sleep(Duration::from_secs(3)).await;

    let _zigbee = start(1, zigbee).await;
    // Both the command and its deletion are older than the `timeout`.
    gateway
        .wait_for_page(commands, "\"dead_lettered\":2,", TIMEOUT)
        .await;
    let devices = "x".repeat(3 << 20);
    let topic = "-t zigbee2mqtt/bridge/devices";
    client(
        "mosquitto_pub",
        zigbee,
        &format!("-r {topic} -s"),
        devices.as_bytes(),
    )
    .await;
    let size = client("mosquitto_sub", home, &format!("{topic} -C 1 -F %l"), b"").await;
    assert_eq!(size.trim(), devices.len().to_string());

    let receive = client("mosquitto_sub", zigbee, "-t zigbee2mqtt/lamp/set -C 1", b"");
    let repeat = async {
        loop {
            client("mosquitto_pub", home, "-t zigbee2mqtt/lamp/set -m ON", b"").await;
        }
    };
    tokio::select! {
        command = receive => assert_eq!(command.trim(), "ON"),
        () = repeat => {}
    }
}
