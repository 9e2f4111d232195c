//! The recipes for devices, with payloads in the formats that these document.

use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;
use weida_testkit::raw_mqtt::Client;

use crate::http::harness::{Folder, TIMEOUT, recipe, serve};
use crate::http::influxdb::Plant;

#[tokio::test(flavor = "multi_thread")]
async fn tasmota_needs_eight_lines_and_may_name_its_local_time() {
    let title = "Tasmota to InfluxDB";
    let plant = Plant::with_recipe(title, &["tele/+/SENSOR", "timed/+/SENSOR"], |config| {
        let route = &config[config.find("[[route]]").unwrap()..];
        assert!(route.lines().count() <= 8 && !route.contains("json"));
        let timed = route.replace("\"tasmota\"", "\"timed\"");
        let timed = timed.replace("tele/", "timed/");
        let time = r#"time = "{timestamp(json.Time, 'Europe/Berlin')}", tags"#;
        format!("{config}{}", timed.replace("tags", time))
    })
    .await;
    let payload = r#"{"Time":"2026-01-01T01:00:00","ENERGY":{"Power":[42,0],"Factor":0.5},
        "DHT11":{"Temperature":nan,"Humidity":null},"TempUnit":"C"}"#;
    plant
        .mosquitto
        .publish([
            ("tele/plug-1/SENSOR", payload),
            ("timed/plug-1/SENSOR", payload),
        ])
        .await;
    let row = plant
        .row("SELECT device, ENERGY_Power_0, ENERGY_Factor FROM tasmota")
        .await;
    assert_eq!(row[1..], [json!("plug-1"), json!(42), json!(0.5)]);
    let row = plant.row("SELECT TempUnit FROM timed").await;
    assert_eq!(row, [json!(1_767_225_600_000_000_000_u64), json!("C")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn zigbee2mqtt_reports_each_opening_once() {
    let (sender, mut bodies) = mpsc::channel(16);
    let (ntfy, _server) = serve(None, move |request| {
        sender.try_send(request.into_body()).unwrap();
        (200, String::new())
    })
    .await;
    let folder = Folder::new();
    let mosquitto = folder.mosquitto("").await;
    let changes = [
        ("mqtt://localhost", &*mosquitto.url()),
        ("https://ntfy.example", &format!("http://{ntfy}")),
    ];
    let config = recipe("zigbee2mqtt: notify when a door opens", &changes);
    let gateway = folder.gateway(&config, &[]).await;
    mosquitto.wait_for_subscriber("zigbee2mqtt/+").await;
    let states =
        [false, false, true, true, false, false].map(|contact| json!({ "contact": contact }));
    let payloads = states.into_iter().chain([json!({ "temperature": 21 })]);
    let payloads = payloads
        .map(|payload| payload.to_string())
        .chain([String::new()]);
    let messages = payloads.map(|payload| ("zigbee2mqtt/garage", payload));
    mosquitto.publish(messages).await;
    for _ in 0..2 {
        let body = timeout(TIMEOUT, bodies.recv()).await.unwrap();
        assert_eq!(body.as_deref(), Some("garage is open"));
    }
    let filtered = "route_filtered_total{route=\"doors\"} 6\n";
    gateway.wait_for_page("/metrics", filtered, TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shelly_readings_are_stored_and_a_relay_is_switched() {
    let (sender, mut requests) = mpsc::channel(16);
    let (shelly, _server) = serve(None, move |request| {
        let line = format!("{} {}", request.method(), request.uri());
        sender.try_send(line).unwrap();
        (200, String::new())
    })
    .await;
    let title = "Shelly: store readings and switch a relay";
    let filters = ["shellies/+/relay/+/+", "+/status/+", "lights/hall"];
    let edit = |config: &str| config.replace("shelly.example", &shelly.to_string());
    let plant = Plant::with_recipe(title, &filters, edit).await;
    let status =
        r#"{"id":0,"output":true,"apower":8.9,"aenergy":{"total":6.5,"by_minute":[1,2,3]}}"#;
    let messages = [
        ("shellies/plug-1/relay/0/power", "41.5"),
        ("plug-2/status/switch:0", status),
        ("blind/status/input:0", r#"{"id":0,"state":false}"#),
        ("blind/status/cover:0", r#"{"id":0,"state":"open"}"#),
        ("lights/hall", r#"{"on": true}"#),
    ];
    plant.mosquitto.publish(messages).await;
    let row = plant.row("SELECT device, relay, value FROM power").await;
    assert_eq!(row[1..], [json!("plug-1"), json!("0"), json!(41.5)]);
    let row = plant
        .row("SELECT component, aenergy_total FROM shelly_switch")
        .await;
    assert_eq!(row[1..], [json!("switch:0"), json!(6.5)]);
    let row = plant.row("SELECT state FROM shelly_input").await;
    assert_eq!(row[1], false);
    let row = plant.row("SELECT state FROM shelly_cover").await;
    assert_eq!(row[1], "open");
    let request = timeout(TIMEOUT, requests.recv()).await.unwrap();
    assert_eq!(request.as_deref(), Some("GET /relay/0?turn=on"));
}

#[tokio::test(flavor = "multi_thread")]
async fn things_stack_uplink_is_stored_with_the_time_of_the_network() {
    let title = "The Things Stack: store LoRaWAN uplinks";
    let edit = |config: &str| config.replace("things.example", "mosquitto.example");
    let plant = Plant::with_recipe(title, &["v3/my-app@ttn/devices/+/up"], edit).await;
    let uplink = json!({
        "end_device_ids": { "device_id": "soil-3" },
        "received_at": "2026-01-01T00:00:00.123456789Z",
        "uplink_message": { "frm_payload": "AQI=", "decoded_payload": { "moisture": 31 } },
    });
    let topic = "v3/my-app@ttn/devices/soil-3/up";
    plant.mosquitto.publish([(topic, uplink.to_string())]).await;
    let expected = [
        json!(1_767_225_600_123_456_789_u64),
        json!("soil-3"),
        json!(31),
    ];
    assert_eq!(plant.row("SELECT * FROM lorawan").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn zigbee_devices_may_give_a_field_different_types() {
    let plant =
        Plant::with_recipe("zigbee2mqtt to InfluxDB", &["zigbee2mqtt/+"], str::to_owned).await;
    let readings = [
        ("zigbee2mqtt/fridge", r#"{"state":"ON","memory":true}"#),
        (
            "zigbee2mqtt/washer",
            r#"{"state":"OFF","memory":"restore"}"#,
        ),
    ];
    plant.mosquitto.publish(readings).await;
    assert_eq!(plant.row("SELECT state_bool FROM fridge").await[1], true);
    assert_eq!(plant.row("SELECT state_bool FROM washer").await[1], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn web_api_is_polled_into_mqtt() {
    let (api, _server) = serve(None, |request| {
        (200, format!("{} {}", request.method(), request.uri()))
    })
    .await;
    let folder = Folder::new();
    let mosquitto = folder.mosquitto("").await;
    let mut display = Client::connect(mosquitto.address.port(), "display").await;
    display.subscribe("weather/#").await;
    let changes = [
        ("mqtt://localhost", &*mosquitto.url()),
        ("https://weather.example", &format!("http://{api}")),
        ("\"1m\"", "\"200ms\""),
    ];
    let config = recipe("Poll a web API into MQTT", &changes);
    let _gateway = folder.gateway(&config, &[]).await;
    for _ in 0..2 {
        assert_eq!(
            display.acknowledge_next("weather/now").await,
            "GET /current"
        );
    }
}
