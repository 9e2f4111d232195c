//! A Node-RED flow at the MQTT listener.

use std::time::Duration;

use serde_json::json;
use weida_testkit::{Gateway, Process, Ready};

use crate::clients::bridges::{TIMEOUT, publish};
use crate::clients::script::cache;

const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:0"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"##;

/// Node-RED forwards a retained message from `step/4` to `step/5` with MQTT 3.1.1, and from there
/// to `step/6` with MQTT 5, at its default QoS of 2.
#[tokio::test]
async fn node_red_flow_subscribes_and_publishes() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let gateway = Gateway::builder_in(folder.path()).start().await;
    let port = gateway.mqtt_port;
    let mut flow = vec![json!({ "id": "tab", "type": "tab" })];
    for version in [4, 5] {
        let [broker, input, output] = ["broker", "in", "out"].map(|id| format!("{id}{version}"));
        flow.extend([
            json!({ "id": broker, "type": "mqtt-broker", "broker": "127.0.0.1", "port": port,
                    "protocolVersion": version, "cleansession": true, "keepalive": 60 }),
            json!({ "id": input, "z": "tab", "type": "mqtt in", "broker": broker, "qos": "2",
                    "topic": format!("step/{version}"), "datatype": "utf8", "wires": [[output]] }),
            json!({ "id": output, "z": "tab", "type": "mqtt out", "broker": broker, "qos": "2",
                    "topic": format!("step/{}", version + 1), "retain": "true", "wires": [] }),
        ]);
    }
    std::fs::write(folder.path().join("flows.json"), json!(flow).to_string()).unwrap();
    // Without an editor and HTTP nodes, Node-RED opens no port.
    let settings = "module.exports = { flowFile: 'flows.json', httpAdminRoot: false, \
                    httpNodeRoot: false, telemetry: { enabled: false } }";
    std::fs::write(folder.path().join("settings.js"), settings).unwrap();
    assert!(publish(port, "-t step/4 -m 21.5 -r").await);
    let _node_red = Process::builder("node")
        .arg(cache().join("node/node_modules/node-red/red.js"))
        .arg("--userDir")
        .arg(folder.path())
        .ready(Ready::Line("Started flows".to_owned()))
        .ready_within(Duration::from_secs(120))
        .spawn()
        .await
        .unwrap();
    let subscriber = Process::builder("mosquitto_sub")
        .args(["-h", "127.0.0.1", "-p", &port.to_string()])
        .args(["-t", "step/6", "-C", "1"]);
    let subscriber = subscriber.spawn().await.unwrap();
    assert!(subscriber.wait_for_line("21.5", TIMEOUT).await.is_some());
}
