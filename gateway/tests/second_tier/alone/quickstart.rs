//! Tests of the demo's timers.

use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};
use weida_testkit::{Signal, free_address};

use crate::common::quickstart::{Api, Quickstart, edit};

/// While the first ones are paused, the others still have messages.
const ROUTES: [&str; 6] = [
    "plant-to-zmq",
    "amqp-to-weida",
    "peers@plant",
    "plant-to-mqtt",
    "mqtt-to-weida",
    "weida-to-mqtt",
];

/// Starts a demo whose MQTT and AMQP listeners disconnect silent clients after about two seconds.
async fn demo_with_short_timeouts(folder: &Path) -> (Quickstart, Api) {
    // With port 0, the TCP port beside the assigned UDP port may be in use, which is a warning.
    let weida = free_address().to_string();
    let arguments = ["--demo", "--weida", &weida];
    let (first, _) = Api::start(folder, &arguments).await;
    assert_eq!(first.stop().await.code(), Some(0));
    let mqtt = "protocol = \"mqtt\"";
    let next = "[[listener]]\nname = \"zmq\"";
    edit(
        folder,
        &[
            (mqtt, &format!("keep_alive_max = \"2s\"\n{mqtt}")),
            (next, &format!("amqp = {{ idle_timeout = \"2s\" }}\n{next}")),
        ],
    );
    Api::start(folder, &arguments).await
}

/// Longer than the shortened timeouts, including MQTT's grace of half a keep-alive.
const PAST_TIMEOUTS: Duration = Duration::from_millis(3500);

#[tokio::test]
async fn demo_outlasts_idle_timeouts_and_pauses_without_drops_or_warnings() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = demo_with_short_timeouts(folder.path()).await;
    // A paused route leaves its clients with nothing to send but keep-alives, and does not block
    // other routes.
    for (index, route) in ROUTES.iter().enumerate() {
        api.call("POST", &format!("routes/{route}:pause")).await;
        api.wait_for_traffic(&ROUTES[index + 1..]).await;
    }
    sleep(PAST_TIMEOUTS).await;
    for route in ROUTES {
        api.call("POST", &format!("routes/{route}:resume")).await;
    }
    api.wait_for_traffic(&ROUTES).await;
    for route in api.list("routes").await {
        assert_eq!(route["state"], "flowing", "{route}");
        assert_eq!(route["dropped"], serde_json::json!({}), "{route}");
    }
    gateway.signal(Signal::Int);
    let (code, stderr) = gateway.output().await;
    assert_eq!(code, Some(0), "{stderr}");
    // A client that had to reconnect would have printed a line. LIF015 is about the build profile.
    assert!(
        stderr.lines().all(|line| line.contains("LIF015")),
        "{stderr}"
    );
}

#[tokio::test]
async fn demo_recovers_from_a_suspend_and_from_disconnected_clients() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = demo_with_short_timeouts(folder.path()).await;
    for session in api.list("sessions").await {
        api.call("DELETE", &format!("sessions/{}", session["number"]))
            .await;
    }
    api.wait_for_traffic(&ROUTES).await;
    gateway.signal(Signal::Stop);
    sleep(PAST_TIMEOUTS).await;
    gateway.signal(Signal::Cont);
    api.wait_for_traffic(&ROUTES).await;
    assert_eq!(gateway.stop().await.code(), Some(0));
}

#[tokio::test]
async fn stalled_flow_is_an_error_that_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, _) = Api::start(folder.path(), &["--demo"]).await;
    edit(folder.path(), &[("copy/{topic}", "other/{topic}")]);
    gateway.signal(Signal::Hup);
    let (code, stderr) = gateway.output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let error = "error: demo flow plant-to-mqtt failed: no message arrived";
    assert!(stderr.contains(error), "{stderr}");
}

#[tokio::test]
async fn ctrl_c_stops_the_demo_within_two_seconds_with_a_dashboard_open() {
    let folder = tempfile::tempdir().unwrap();
    let (mut gateway, api) = Api::start(folder.path(), &["--demo"]).await;
    let mut events = api.send("GET", "events", &api.same_origin()).await;
    events.read_u8().await.unwrap();
    api.call("POST", "routes/plant-to-mqtt:pause").await;
    gateway.signal(Signal::Int);
    let exit = timeout(Duration::from_secs(2), gateway.wait()).await;
    assert_eq!(exit.expect("it exits in time").code(), Some(0));
}
