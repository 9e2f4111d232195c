//! SCRAM-SHA-256 authentication with MQTT.js, for a user created with `weida-gateway passwd`.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::json;
use weida_testkit::{Gateway, bin};

use crate::clients::script::Script;

const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:0"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["scram"]
[[credential]]
file = "passwd"
[[acl]]
principals = ["user:ann"]
publish = ["#"]
subscribe = ["#"]
"##;

#[tokio::test]
async fn mqtt_js_authenticates_with_scram() {
    let folder = tempfile::tempdir().unwrap();
    let mut passwd = Command::new(bin("weida-gateway").unwrap())
        .args(["passwd", "--file", "passwd", "set", "ann", "--scram"])
        .current_dir(folder.path())
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = passwd.stdin.take().unwrap();
    input.write_all(b"s3cret\n").unwrap();
    drop(input);
    assert!(passwd.wait().unwrap().success());
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let gateway = Gateway::builder_in(folder.path()).start().await;
    let mut client = Script::mqtt_js();
    let connect = |password: &str| {
        json!({
            "do": "connect", "as": "c", "version": 5, "clean": true, "expiry": 0,
            "port": gateway.mqtt_port,
            "scram": {"user": "ann", "password": password},
        })
    };
    // The script also verifies the server's signature.
    client.call(connect("s3cret")).await;
    let wrong = client.try_call(connect("guess")).await;
    let error = wrong["error"].as_str().unwrap();
    assert!(error.contains("Bad User Name or Password"), "{error}");
}
