use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use weida_testkit::{Process, Ready, eventually_some, free_address};

use crate::http::harness::{Folder, TIMEOUT, recipe, request};

#[tokio::test(flavor = "multi_thread")]
async fn influxdb_recipe_writes_series_and_text_cannot_add_one() {
    let folder = Folder::new();
    let address = free_address();
    let server = Process::builder("victoria-metrics")
        .args([
            &format!("-httpListenAddr={address}"),
            "-storageDataPath=points",
        ])
        .current_dir(folder.0.path())
        .ready(Ready::Port(address))
        .ready_within(TIMEOUT)
        .grace(Duration::ZERO);
    let _server = server.spawn().await.expect("run compat-tests/install");
    let mosquitto = folder.mosquitto("").await;
    let changes = [
        ("mqtts://mosquitto.example", &*mosquitto.url()),
        (
            "https://influxdb.example:8086",
            &format!("http://{address}"),
        ),
    ];
    let config = recipe("Write readings to InfluxDB", &changes);
    let _gateway = folder.gateway(&config, &[]).await;
    mosquitto.wait_for_subscriber("plant/+").await;
    let nested = json!({ "note": "a\nforged v=1\n\"", "motor": { "rpm": [900] }, "temp": 21.5 });
    let messages = [
        ("plant/press 7,a=b\\", nested.to_string()),
        ("plant/bare", "3".to_owned()),
    ];
    mosquitto.publish(messages).await;

    let describe = |line: &str| {
        let series: Value = serde_json::from_str(line).unwrap();
        let label = |name: &str| {
            series["metric"][name]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        format!(
            "{} {} {}",
            label("__name__"),
            label("device"),
            series["values"]
        )
    };
    let export = async || {
        request(address, "GET", "/internal/force_flush").await;
        let all = "/api/v1/export?match[]=%7B__name__!%3D%22%22%7D";
        let series = BTreeSet::from_iter(request(address, "GET", all).await.lines().map(describe));
        (series.len() >= 4).then_some(series)
    };
    let expected = [
        "readings_motor_rpm_0 press 7,a=b_ [900]",
        // VictoriaMetrics stores only numbers.
        "readings_note press 7,a=b_ [0]",
        "readings_temp press 7,a=b_ [21.5]",
        "readings_value bare [3]",
    ];
    let series = eventually_some(export, TIMEOUT).await.unwrap();
    assert_eq!(Vec::from_iter(series), expected);
}
