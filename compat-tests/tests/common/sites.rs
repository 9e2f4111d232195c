//! A hub and its sites, as in `docs/guides/sites.md`. Each gateway is its own MQTT broker.

use std::net::SocketAddr;
use std::time::Duration;

use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{Gateway, TIMEOUT, free_address};

const BROKER: &str = "
gateway.data_dir = 'data'
admin.bind = '127.0.0.1:0'
[[listener]]
name = 'mqtt'
protocol = 'mqtt'
bind = '127.0.0.1:0'
auth = ['anonymous']
[[acl]]
principals = ['anonymous']
listener = 'mqtt'
publish = ['#']
subscribe = ['#']
";

const HUB: &str = "
[[listener]]
name = 'sites'
protocol = 'weida'
bind = 'ADDRESS'
[[acl]]
principals = ['group:sites']
publish = ['/up']
subscribe = ['/down/{peer}', '/news']
[[route]]
name = 'up'
from = { weida = '/up' }
to = { listener = 'mqtt', topic = '{peer}/{topic}' }
[[route]]
name = 'down'
from = { listener = 'mqtt', topic = 'commands/+' }
to = { weida = '/down/{1}', pattern = 'queue', topic = 'cmd', max_messages = 10 }
[[route]]
name = 'news'
from = { listener = 'mqtt', topic = 'news' }
to = { weida = '/news' }
[[route]]
name = 'presence'
from = { weida = '$sites' }
to = { listener = 'mqtt', topic = 'presence/{topic}' }
[[peer]]
name = 'absent'
key = 'sha256:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff'
groups = ['sites']
# MORE
";

const SITE: &str = "
[[route]]
name = 'up'
from = { listener = 'mqtt', topic = 'plant/#' }
to = { weida = 'HUB/up' }
overflow = 'spill'
[[route]]
name = 'down'
from = { weida = 'HUB/down/{peer}', pattern = 'queue', topic = 'cmd.#' }
to = { listener = 'mqtt' }
";

/// Runs a gateway that does not drain when dropped, which would wait for the absent site.
async fn run(config: &str) -> Gateway {
    let builder = Gateway::builder().config(config).grace(Duration::ZERO);
    builder.start().await
}

pub(crate) async fn start_hub() -> (Gateway, SocketAddr) {
    start_hub_with("").await
}

pub(crate) async fn start_hub_with(more: &str) -> (Gateway, SocketAddr) {
    let address = free_address();
    let config = [BROKER, HUB, more]
        .concat()
        .replace("ADDRESS", &address.to_string());
    (run(&config).await, address)
}

pub(crate) async fn start_site(hub: &Gateway, address: SocketAddr, more: &str) -> Gateway {
    let url = format!("weida://{}@{address}", hub.fingerprint);
    start_site_at(&url, more).await
}

pub(crate) async fn start_site_at(url: &str, more: &str) -> Gateway {
    run(&[BROKER, SITE, more].concat().replace("HUB", url)).await
}

pub(crate) async fn enroll(hub: &Gateway, site: &Gateway) {
    let entry = format!(
        "[[peer]]\nname = 's7'\nkey = '{}'\ngroups = ['sites']\n# MORE",
        site.fingerprint
    );
    hub.reload_with("# MORE", &entry).await;
}

pub(crate) async fn subscriber(gateway: &Gateway, filter: &str) -> Client {
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    client.subscribe(filter).await;
    client
}

pub(crate) async fn send(gateway: &Gateway, topic: &str, payload: &str) {
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    client.send(&publish(topic, 1, payload.as_bytes())).await;
    client.expect_bytes(&puback(1)).await;
}

pub(crate) async fn expect_status(gateway: &Gateway, text: &str) {
    gateway.wait_for_page("/api/v1/status", text, TIMEOUT).await;
}

pub(crate) async fn expect_both_directions(hub: &Gateway, site: &Gateway) {
    let mut readings = subscriber(hub, "s7/plant/temp").await;
    let mut commands = subscriber(site, "cmd").await;
    send(site, "plant/temp", "21").await;
    send(hub, "commands/s7", "open").await;
    assert_eq!(readings.acknowledge_next("s7/plant/temp").await, "21");
    assert_eq!(commands.acknowledge_next("cmd").await, "open");
}
