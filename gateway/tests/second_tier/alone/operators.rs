//! Tests of the open-file alarm and of `status --watch`, which follow periodic samples.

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
