//! Tests that a command acts on the file that it was given, and on the gateway of that file.

use std::os::unix::fs::PermissionsExt as _;

use weida_testkit::free_address;

use crate::common::running::{BlockingGateway, MQTT};

const ROUTE: &str = "[[route]]
name = 'hot'
from = { listener = 'mqtt', topic = 'in' }
to = { listener = 'mqtt', topic = 'out' }
when = 'json.temp > 30'
";

/// Returns a stopped gateway whose admin address works with the token in its file.
fn with_admin_address() -> BlockingGateway {
    let gateway = BlockingGateway::new(&format!("name = 'production'\n{MQTT}{ROUTE}"));
    let admin = format!(
        "admin.bind = '{}'\nadmin.token_file = 'token'",
        free_address()
    );
    gateway.edit("admin.bind = '127.0.0.1:0'", &admin);
    gateway.write("token", &"a1".repeat(16));
    std::fs::set_permissions(
        gateway.path("token"),
        std::fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    gateway
}

/// Returns the exit code of a command, and its stdout and stderr.
fn run(gateway: &BlockingGateway, arguments: &str) -> (i32, String) {
    let output = gateway.command(arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn assert_prints(gateway: &BlockingGateway, arguments: &str, code: i32, expected: &str) {
    let (actual, text) = run(gateway, arguments);
    assert!(
        actual == code && text.contains(expected),
        "{arguments}: exit code {actual}: {text}"
    );
}

#[test]
fn edit_is_tested_and_reported_until_it_is_reloaded() {
    let mut gateway = with_admin_address();
    gateway.start_as(|builder| builder.env("WEIDA_GATEWAY__LIMITS__MAX_SESSIONS", "77"));
    let differs = || run(&gateway, "status").1.contains("differs");
    assert!(!differs());

    gateway.edit("> 30", "> 50");
    let test = r#"routes test hot -t in -m {"temp":35}"#;
    assert_prints(&gateway, test, 1, "testing the file gateway.toml");
    let running = format!("{test} --running");
    assert_prints(&gateway, &running, 0, "testing the running gateway");
    assert_prints(&gateway, "status", 0, "configuration in route.hot.when");
    assert_prints(&gateway, "status --json", 0, r#""file_differs":true"#);
    assert_prints(&gateway, "status", 0, "`weida-gateway reload");
    std::fs::copy(gateway.path("gateway.toml"), gateway.path("draft.toml")).unwrap();
    assert_prints(&gateway, "status --config draft.toml", 0, "another file");
    gateway.stdout_of("reload");
    assert!(!differs());

    // The edited file still belongs to the gateway, which only its address can reach now.
    gateway.edit("data_dir = 'data'", "data_dir = 'moved'");
    assert_prints(&gateway, "status", 0, "restart the gateway");
}

#[test]
fn reload_names_the_variable_that_overrides_an_edit() {
    let mut gateway = with_admin_address();
    let variable = "WEIDA_GATEWAY__ROUTE__HOT__MAX_IN_FLIGHT";
    gateway.edit("> 30'", "> 30'\nmax_in_flight = 5");
    gateway.start_as(|builder| builder.env(variable, "7"));
    gateway.edit("> 30", "> 50");
    assert!(!run(&gateway, "reload").1.contains(variable));

    gateway.edit("max_in_flight = 5", "max_in_flight = 6");
    let warning = format!(
        "the edit of `route.hot.max_in_flight` has no effect, because the gateway's variable \
         {variable} overrides it"
    );
    assert_prints(&gateway, "reload", 0, &warning);
    assert_eq!(gateway.wait_for_log("LIF024")["variable"], variable);
}

#[test]
fn reload_reports_no_backlog_for_a_message_in_flight() {
    let mut gateway = with_admin_address();
    gateway.edit("'in' }", "'t' }");
    gateway.edit("when = 'json.temp > 30'", "overflow = 'block'");
    gateway.start();
    let mut subscriber = gateway.client("s");
    subscriber.send(0x82, b"\0\x01\0\0\x03out\x01");
    subscriber.receive(0x90);
    let mut device = gateway.client("d");
    device.publish();
    subscriber.receive(0x32);

    gateway.edit("name = 'hot'", "name = 'warm'");
    let (code, text) = run(&gateway, "reload");
    assert!(code == 0 && !text.contains("stored messages"), "{text}");
}

#[test]
fn command_for_a_copy_does_not_reach_the_original() {
    let mut gateway = with_admin_address();
    gateway.start();
    let original = std::fs::read_to_string(gateway.path("gateway.toml")).unwrap();
    std::fs::create_dir(gateway.path("copy")).unwrap();
    std::fs::copy(gateway.path("token"), gateway.path("copy/token")).unwrap();
    for (file, text) in [
        ("copy/gateway.toml", original.clone()),
        ("folder.toml", original.replace("'data'", "'trial'")),
        ("name.toml", original.replace("production", "trial")),
    ] {
        gateway.write(file, &text);
        for command in ["routes pause hot", "status --ready", "tap hot"] {
            assert_prints(
                &gateway,
                &format!("{command} -c {file}"),
                7,
                "another gateway",
            );
        }
        let add = format!("sites add north sha256:{} -c {file}", "ab".repeat(32));
        assert_prints(&gateway, &add, 0, "the gateway is not running");
    }
    assert_ne!(gateway.get("routes/hot")["state"], "paused");

    // A draft of the next configuration describes the same gateway, but is not what it reloads.
    gateway.write("next.toml", &original.replace("> 30", "> 50"));
    assert_prints(&gateway, "routes list -c next.toml", 0, "hot");
    assert_prints(
        &gateway,
        "reload -c next.toml",
        1,
        "started with another file",
    );
}

#[test]
fn command_for_another_state_directory_does_not_reach_the_gateway() {
    let mut gateway = with_admin_address();
    gateway.edit("data_dir = 'data'", "");
    gateway.start();
    let mut command = gateway.command("routes pause hot");
    command.env("STATE_DIRECTORY", gateway.path("copy"));
    assert_eq!(command.output().unwrap().status.code(), Some(7));
}
