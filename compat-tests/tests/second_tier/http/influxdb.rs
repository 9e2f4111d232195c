use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use weida_testkit::{Gateway, Process, eventually_some, free_address};

use crate::http::harness::{Folder, Mosquitto, PASSWORD, TIMEOUT, recipe, request};

/// The keys of the recipe that name the series.
const SERIES: &str = r#", measurement = "readings", tags = { device = "{1}" }"#;

/// A recipe with its servers.
pub(super) struct Plant {
    gateway: Gateway,
    pub(super) mosquitto: Mosquitto,
    influxdb: Process,
    address: SocketAddr,
    folder: Folder,
}

async fn start_influxdb(folder: &Folder, address: SocketAddr) -> Process {
    let config = format!(
        "reporting-enabled = false\nbind-address = \"{}\"\n[meta]\ndir = \"meta\"\n\
         [data]\ndir = \"points\"\nwal-dir = \"wal\"\nquery-log-enabled = false\n\
         [monitor]\nstore-enabled = false\n\
         [http]\nbind-address = \"{address}\"\nauth-enabled = true\nlog-enabled = false\n",
        free_address()
    );
    folder
        .start(&["influxd", "-config"], &config, address)
        .await
}

/// Returns the rows of a query's first series.
async fn query(address: SocketAddr, text: &str) -> Value {
    let text = text.replace(' ', "+").replace('"', "%22");
    let target = format!("/query?db=plant&epoch=ns&u=gateway&p={PASSWORD}&q={text}");
    let response: Value = serde_json::from_str(&request(address, "POST", &target).await).unwrap();
    assert!(response.get("error").is_none(), "{response}");
    response["results"][0]["series"][0]["values"].clone()
}

impl Plant {
    /// `edit` changes the recipe's configuration.
    async fn start(edit: impl FnOnce(&str) -> String) -> Self {
        Self::with_recipe("Write readings to InfluxDB", &["plant/+"], edit).await
    }

    /// Starts the recipe with this title, and waits until it has subscribed to `filters`.
    pub(super) async fn with_recipe(
        title: &str,
        filters: &[&str],
        edit: impl FnOnce(&str) -> String,
    ) -> Self {
        let folder = Folder::new();
        let address = free_address();
        let (influxdb, mosquitto) =
            tokio::join!(start_influxdb(&folder, address), folder.mosquitto(""));
        let user = format!("CREATE USER gateway WITH PASSWORD '{PASSWORD}' WITH ALL PRIVILEGES");
        query(address, &user).await;
        query(address, "CREATE DATABASE plant").await;
        let url = format!("http://{address}");
        let config = edit(&recipe(title, &[("https://influxdb.example:8086", &url)]));
        let config = config.replace("mqtt://localhost", &mosquitto.url());
        let config = config.replace("mqtts://mosquitto.example", &mosquitto.url());
        // A proxy for the outside must not get in the way of a local database.
        let proxy = format!("http://{}", free_address());
        let gateway = folder.gateway(&config, &[("HTTP_PROXY", &proxy)]).await;
        for filter in filters {
            mosquitto.wait_for_subscriber(filter).await;
        }
        Self {
            gateway,
            mosquitto,
            influxdb,
            address,
            folder,
        }
    }

    /// Waits until a query has a result, and returns its first row, which starts with the time.
    pub(super) async fn row(&self, text: &str) -> Vec<Value> {
        let first = async || query(self.address, text).await[0].as_array().cloned();
        eventually_some(first, TIMEOUT).await.expect(text)
    }

    /// Waits for `count` points with the field `n`, and returns their times and values by time.
    async fn points(&self, count: u64) -> Vec<(u64, u64)> {
        let stored =
            async || query(self.address, "SELECT count(n) FROM readings").await[0][1].as_u64();
        let is_complete = async || stored().await.filter(|stored| *stored >= count);
        eventually_some(is_complete, TIMEOUT).await;
        assert_eq!(stored().await, Some(count));
        serde_json::from_value(query(self.address, "SELECT n FROM readings").await).unwrap()
    }
}

fn now() -> u64 {
    let nanos = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_nanos();
    nanos.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_point_is_stored_once_with_its_arrival_time_across_an_outage() {
    let mut plant = Plant::start(str::to_owned).await;
    let started = now();
    let reading = |n: u64| (format!("plant/{}", n % 3), format!(r#"{{"n": {n}}}"#));
    plant.mosquitto.publish((0..1000).map(reading)).await;
    plant.points(1000).await;
    // Requests are in flight when the server dies.
    plant.mosquitto.publish((1000..4000).map(reading)).await;
    plant.influxdb.kill().unwrap();
    plant.mosquitto.publish((4000..10_000).map(reading)).await;
    let received = "route_received_total{route=\"readings\"} 10000\n";
    plant
        .gateway
        .wait_for_page("/metrics", received, TIMEOUT)
        .await;
    let restarted = now();
    plant.influxdb = start_influxdb(&plant.folder, plant.address).await;
    let mut points = plant.points(10_000).await;
    // The gateway's clock may be up to 100 ms off.
    let range = started - 100_000_000..restarted + 100_000_000;
    assert!(points.iter().all(|(time, _)| range.contains(time)));
    points.sort_by_key(|(_, n)| *n);
    assert!(points.iter().map(|(_, n)| *n).eq(0..10_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn names_and_text_are_escaped_and_only_a_conflicting_point_is_dead_lettered() {
    let plant = Plant::start(str::to_owned).await;
    let device = "press 7,a=b";
    let text = "say \"hi\", x=1 C:\\";
    let awkward = json!({ "n": 1, "a b,c=d": text, "on": true, "t": -0.5, "u": null, "device": "x", "time": 3, "in": { "l": [1e-7] } });
    let topic = format!("plant/{device}");
    plant
        .mosquitto
        .publish([(&topic, awkward.to_string())])
        .await;
    plant.points(1).await;
    let select = r#"SELECT device, "a b,c=d", "on", t, device_, time_, in_l_0 FROM readings"#;
    let rows = query(plant.address, &select.replace('=', "%3D")).await;
    let expected = [
        json!(device),
        json!(text),
        json!(true),
        json!(-0.5),
        json!("x"),
        json!(3),
        json!(1e-7),
    ];
    assert_eq!(rows[0].as_array().unwrap()[1..], expected);

    let payloads = [
        r#"{"n": 2, "t": 1, "s": "a\nb"}"#,
        r#"{"n": "three"}"#,
        r#"{"n": 4}"#,
    ];
    plant
        .mosquitto
        .publish(payloads.map(|payload| (&topic, payload)))
        .await;
    let letters = plant
        .gateway
        .wait_for_page("/api/v1/deadletters", "field type conflict", TIMEOUT)
        .await;
    assert_eq!(letters.matches("field type conflict").count(), 1);
    let points = plant.points(3).await;
    assert!(points.iter().map(|(_, n)| *n).eq([1, 2, 4]), "{points:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_without_a_timestamp_neither_overwrite_nor_swallow_each_other() {
    let plant = Plant::start(|config| config.replace(SERIES, "")).await;
    let open_quote = ["readings s=\"cut off".to_owned()];
    let lines = (1..100).map(|n| format!("readings n={n},s=\"a 1\""));
    let lines = open_quote
        .clone()
        .into_iter()
        .chain(lines)
        .chain(open_quote);
    let lines = lines.chain(["readings n=0 1000".to_owned()]);
    plant
        .mosquitto
        .publish(lines.map(|line| ("plant/7", line)))
        .await;
    let points = plant.points(100).await;
    assert_eq!(points[0], (1000, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_is_kept_apart_in_microseconds() {
    let plant = Plant::start(|config| config.replace("db=plant", "db=plant&precision=u")).await;
    let started = now();
    let readings = (0..500).map(|n| ("plant/7", format!(r#"{{"n": {n}}}"#)));
    plant.mosquitto.publish(readings).await;
    let points = plant.points(500).await;
    let range = started - 100_000_000..now() + 100_000_000;
    assert!(points.iter().all(|(time, _)| range.contains(time)));
}
