//! Changes and summaries, across reloads and restarts.

use serde_json::{Value, json};

use super::polling::Server;
use crate::common::running::{BlockingGateway, MQTT, MqttStream, recipe, wait_until};

/// Publishes at QoS 1, and waits for the acknowledgement.
fn publish(device: &mut MqttStream, topic: &str, payload: &str) {
    let head = [&[0, topic.len() as u8], topic.as_bytes(), &[0, 1, 0]].concat();
    device.send(0x32, &[&head, payload.as_bytes()].concat());
    device.receive(0x40);
}

/// Starts a recipe with the gateway's own listener as its source, and `cloud` as its destination.
fn run_recipe(title: &str, cloud: &Server) -> BlockingGateway {
    let recipe = recipe(title);
    let routes = &recipe[recipe.find("[[route]]").unwrap()..];
    let routes = routes
        .replace("broker = \"mosquitto\"", "listener = 'mqtt'")
        .replace("\"cloud\"", "'web'")
        // No period may end by itself during a test.
        .replace("\"1m\"", "'365d'");
    BlockingGateway::run(&format!("{MQTT}{}", cloud.config(&routes)))
}

#[test]
fn recipe_repeats_no_value_after_a_reload_or_a_stop_but_does_after_a_crash() {
    let cloud = Server::start();
    let mut gateway = run_recipe("Send only changes and alerts", &cloud);
    let send = |gateway: &BlockingGateway, temperatures: &[f64]| {
        let mut device = gateway.client("oven");
        for temp in temperatures {
            publish(&mut device, "ovens/1", &json!({ "temp": temp }).to_string());
        }
    };
    send(&gateway, &[25.0, 25.5, 31.0, 29.0]);
    gateway.reload_with("transform", "headers.set.site = 'north'\ntransform");
    send(&gateway, &[29.25]);
    // The next message passes whatever its value, and must not be taken for an all-clear.
    gateway.reload_with("headers.set.site", "lookup.unit = 'C'\nheaders.set.site");
    send(&gateway, &[29.25, 30.25, 29.0]);
    gateway.stop();
    gateway.start();
    assert!(!gateway.path("data/reported-values").exists());
    send(&gateway, &[28.75, 28.0]);
    wait_until(|| {
        let is_empty = |route| {
            let route = gateway.get(route);
            route["queued"] == 0 && route["in_flight"] == 0
        };
        is_empty("routes/alerts") && is_empty("routes/changes")
    });
    gateway.kill();
    gateway.start();
    send(&gateway, &[28.0]);

    wait_until(|| cloud.bodies("/alerts/1").len() >= 5 && cloud.bodies("/readings/1").len() >= 7);
    let alerts = ["all clear", "too hot", "too hot", "all clear", "all clear"];
    assert_eq!(cloud.bodies("/alerts/1"), alerts);
    let readings =
        [25.0, 31.0, 29.0, 30.25, 29.0, 28.0, 28.0].map(|temp| json!({ "temp": temp }).to_string());
    assert_eq!(cloud.bodies("/readings/1"), readings);
}

#[test]
fn recipe_sends_its_open_period_after_a_crash_at_a_stop_and_when_it_is_removed() {
    let cloud = Server::start();
    let mut gateway = run_recipe("Send a summary for each minute", &cloud);
    let send = |gateway: &BlockingGateway, payloads: &[&str]| {
        let mut device = gateway.client("press");
        for payload in payloads {
            publish(&mut device, "plant/press", payload);
        }
    };
    let summary = |number: usize| -> Value {
        wait_until(|| cloud.bodies("/minutes/press").len() > number);
        serde_json::from_str(&cloud.bodies("/minutes/press")[number]).unwrap()
    };
    let tested = gateway.stdout_of("routes test minutes --topic plant/press --message 7");
    assert!(tested.contains(r#""mean":{"value":7}"#), "{tested}");

    send(
        &gateway,
        &[r#"{"temp": 20.5}"#, "online", r#"{"temp": 22}"#],
    );
    // A slow disk may have made the route acknowledge a reading from its spool.
    wait_until(|| gateway.get("routes/minutes")["delivered"] == 2);
    gateway.kill();
    gateway.start();
    let expected = json!({
        "start": summary(0)["start"], "readings": 2, "mean": {"temp": 21.25}, "max": {"temp": 22},
    });
    assert_eq!(summary(0), expected);

    send(&gateway, &["1"]);
    gateway.stop();
    assert_eq!(summary(1)["max"]["value"], 1);

    gateway.start();
    send(&gateway, &["2"]);
    gateway.reload_with("report.every", "enabled = false\nreport.every");
    assert_eq!(summary(2)["max"]["value"], 2);

    gateway.reload_with("enabled = false", "enabled = true");
    send(&gateway, &["3"]);
    gateway.reload_with("report.every", "# report.every");
    assert_eq!(summary(3)["max"]["value"], 3);
}

#[test]
fn retirement_ends_the_periods_and_waits_for_their_summaries() {
    let cloud = Server::start();
    cloud.answer("/minutes/press", 503, "");
    let gateway = run_recipe("Send a summary for each minute", &cloud);
    publish(&mut gateway.client("press"), "plant/press", "1");
    gateway.request("POST", "retire");
    wait_until(|| {
        assert_eq!(gateway.get("retire")["state"], "retiring");
        !cloud.bodies("/minutes/press").is_empty()
    });
    cloud.answer("/minutes/press", 200, "");
    wait_until(|| gateway.get("retire")["state"] == "retired");
    assert_eq!(gateway.get("routes/minutes.summary")["delivered"], 1);
}

#[test]
fn reload_warns_that_a_renamed_route_leaves_the_summary_of_its_open_period() {
    let cloud = Server::start();
    let gateway = run_recipe("Send a summary for each minute", &cloud);
    gateway.request("POST", "routes/minutes.summary:pause");
    publish(&mut gateway.client("press"), "plant/press", "1");
    wait_until(|| gateway.get("routes/minutes")["delivered"] == 1);

    gateway.edit("name = \"minutes\"", "name = \"renamed\"");
    let warnings = gateway.request("POST", "reload")["warnings"].to_string();
    let expected = "`minutes.summary` was removed or renamed, and may leave state without a route: \
                    1 stored messages";
    assert!(warnings.contains(expected), "{warnings}");
    wait_until(|| gateway.has_alarm("spool_orphaned", "minutes.summary"));
}
