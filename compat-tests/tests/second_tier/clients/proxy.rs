//! A listener behind nginx, which sends version 1 of the PROXY header.

use weida_testkit::{Gateway, Process, Ready, free_port};

use crate::clients::bridges::{TIMEOUT, publish};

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
proxy_protocol = ["127.0.0.1"]
[[acl]]
principals = ["anonymous"]
publish = ["open"]
"##;

#[tokio::test]
async fn client_behind_nginx_keeps_its_address() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
    let gateway = Gateway::builder_in(folder.path()).start().await;
    let front = free_port();
    let back = gateway.mqtt_port;
    let config = format!(
        "load_module /usr/lib/nginx/modules/ngx_stream_module.so;
         daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
         stream {{ server {{
             listen 127.0.0.1:{front}; proxy_pass 127.0.0.1:{back}; proxy_protocol on;
         }} }}"
    );
    std::fs::write(folder.path().join("nginx.conf"), config).unwrap();
    let _nginx = Process::builder("/usr/sbin/nginx")
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(folder.path())
        .ready(Ready::Port(([127, 0, 0, 1], front).into()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    assert!(publish(front, "-t open -m x -V 31").await);
    // The log of a rejected publish has the client's address.
    publish(front, "-t secret -m x -V 5 -A 127.0.0.7").await;
    let line = gateway
        .process
        .wait_for_line("publish refused", TIMEOUT)
        .await
        .unwrap();
    assert!(line.contains("127.0.0.7:"), "{line}");
}
