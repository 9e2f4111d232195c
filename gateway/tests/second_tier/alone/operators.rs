//! Tests of alarms and of `status --watch`, which follow periodic samples.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::process::Stdio;

use weida_testkit::gateway::GatewayBuilder;
use weida_testkit::{TIMEOUT, block_on};

use crate::common::running::{BlockingGateway, MQTT, wait_until};

#[test]
fn low_open_file_limit_fails_the_start_or_raises_an_alarm() {
    let limited = |builder: GatewayBuilder| {
        builder.wrapper(["sh", "-c", "ulimit -n 100 && exec \"$@\"", "sh"])
    };
    let greedy = BlockingGateway::new(&format!("{MQTT}[limits]\nmax_sessions = 100"));
    let mut process = block_on(limited(GatewayBuilder::clone(&greedy)).process().spawn()).unwrap();
    let status = block_on(process.wait(TIMEOUT)).unwrap().unwrap();
    assert_eq!(status.code(), Some(3));

    let mut gateway = BlockingGateway::new(MQTT);
    gateway.start_as(limited);
    let open = gateway.metric("process_open_fds") as usize;
    let address = gateway.address();
    let connections: Vec<_> = (open..95)
        .map(|_| TcpStream::connect(&address).unwrap())
        .collect();
    wait_until(|| gateway.has_alarm("open_files", "process"));
    drop(connections);
    wait_until(|| !gateway.has_alarm("open_files", "process"));
    assert!(gateway.get("status")["recent_alarms"][0]["until"].is_string());
}

#[test]
fn stalled_reader_of_a_path_is_one_alarm_about_that_reader() {
    let mut gateway = BlockingGateway::new(&format!(
        "{MQTT}[[route]]
        name = 'in'
        from = {{ listener = 'mqtt', topic = 't' }}
        to.weida = '/plant'
        [[route]]
        name = 'healthy'
        from = {{ weida = '/plant', pattern = 'subscribe' }}
        to = {{ listener = 'mqtt', topic = 'healthy' }}
        [[route]]
        name = 'stalled'
        from = {{ weida = '/plant', pattern = 'subscribe' }}
        to = {{ listener = 'mqtt', topic = 'stalled' }}
        on_unroutable = 'retry'
        overflow = 'block'"
    ));
    gateway.start_as(|builder| builder.env("WEIDA_ALARM_TIMER", "0s"));
    let mut subscriber = gateway.client("subscriber");
    subscriber.send(0x82, b"\0\x01\0\0\x07healthy\0");
    subscriber.receive(0x90);
    let mut device = gateway.client("device");
    device.publish();
    subscriber.receive(0x30);
    wait_until(|| {
        let status = gateway.get("status");
        let mut alarms = status["alarms"].as_array().unwrap().clone();
        // The machine may raise others, such as `disk_full`.
        let routes = ["in", "healthy", "stalled"];
        alarms.retain(|alarm| routes.iter().any(|route| alarm["subject"] == *route));
        let cause = "the writers and the other readers of /plant wait for it";
        alarms.len() == 1 && alarms[0].to_string().contains(cause)
    });
    assert!(gateway.has_alarm("route_stuck", "stalled"));
}

#[test]
fn command_outside_the_filter_of_its_site_raises_an_alarm() {
    let mut hub = BlockingGateway::new(&format!(
        "{MQTT}[[listener]]
        name = 'sites'
        protocol = 'weida'
        bind = '127.0.0.1:0'
        [[acl]]
        principals = ['group:sites']
        subscribe = ['/down/{{peer}}']
        [[route]]
        name = 'down'
        from = {{ listener = 'mqtt', topic = 'commands/+' }}
        to = {{ weida = '/down/{{1}}', pattern = 'queue', topic = 'valve' }}
        # SITE"
    ));
    // This also limits how long the alarm lasts after a sample, so it must exceed their interval.
    hub.start_as(|builder| builder.env("WEIDA_ALARM_TIMER", "3s"));
    let site = BlockingGateway::run(&format!(
        "{MQTT}[[route]]
        name = 'down'
        from = {{ weida = '{}/down/{{peer}}', pattern = 'queue', topic = 'pump' }}
        to.listener = 'mqtt'",
        hub.started().weida
    ));
    let key = &site.started().fingerprint;
    let entry = format!("[[peer]]\nname = 's7'\nkey = '{key}'\ngroups = ['sites']");
    hub.reload_with("# SITE", &entry);
    let mut sender = hub.client("sender");
    sender.send(0x32, b"\0\x0bcommands/s7\0\x01\0open");
    sender.receive(0x40);
    wait_until(|| hub.has_alarm("site_filter_mismatch", "/down/s7"));
    let alarms = hub.get("status")["recent_alarms"].to_string();
    assert!(alarms.contains(r#"the topic \"valve\" waits"#), "{alarms}");
}

#[test]
fn status_watch_runs_until_the_gateway_stops() {
    let mut gateway = BlockingGateway::run(MQTT);
    let mut watch = gateway
        .command("status --watch")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap)
        .take(300);
    assert!(lines.any(|line| line.starts_with("ready: ")));
    gateway.write("gateway.toml", "nonsense");
    assert_eq!(gateway.request("POST", "reload")["code"], "rejected");
    assert!(lines.any(|line| line.contains("[reload_rejected] configuration")));
    gateway.stop();
    assert_eq!(watch.wait().unwrap().code(), Some(7));
}
