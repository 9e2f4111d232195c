//! A hub and its sites, as in `docs/guides/sites.md`. Each gateway is its own MQTT broker.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};
use weida_testkit::{Gateway, TIMEOUT, TcpRelay, UdpRelay, free_address};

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
from = { weida = 'HUB/down/s7', pattern = 'queue' }
to = { listener = 'mqtt' }
";

async fn start_hub() -> (Gateway, SocketAddr) {
    let address = free_address();
    let config = [BROKER, HUB]
        .concat()
        .replace("ADDRESS", &address.to_string());
    (Gateway::run(&config).await, address)
}

async fn start_site(hub: &Gateway, address: SocketAddr, more: &str) -> Gateway {
    let url = format!("weida://{}@{address}", hub.fingerprint);
    Gateway::run(&[BROKER, SITE, more].concat().replace("HUB", &url)).await
}

async fn enroll(hub: &Gateway, site: &Gateway) {
    let entry = format!(
        "[[peer]]\nname = 's7'\nkey = '{}'\ngroups = ['sites']\n# MORE",
        site.fingerprint
    );
    hub.reload_with("# MORE", &entry).await;
}

async fn subscriber(gateway: &Gateway, filter: &str) -> Client {
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    client.subscribe(filter).await;
    client
}

async fn send(gateway: &Gateway, topic: &str, payload: &str) {
    let mut client = Client::connect(gateway.mqtt_port, "").await;
    client.send(&publish(topic, 1, payload.as_bytes())).await;
    client.expect_bytes(&puback(1)).await;
}

async fn expect_status(gateway: &Gateway, text: &str) {
    gateway.wait_for_page("/api/v1/status", text, TIMEOUT).await;
}

async fn expect_both_directions(hub: &Gateway, site: &Gateway) {
    let mut readings = subscriber(hub, "s7/plant/temp").await;
    let mut commands = subscriber(site, "cmd").await;
    send(site, "plant/temp", "21").await;
    send(hub, "commands/s7", "open").await;
    assert_eq!(readings.acknowledge_next("s7/plant/temp").await, "21");
    assert_eq!(commands.acknowledge_next("cmd").await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn site_keeps_its_messages_while_its_key_has_no_entry() {
    let (hub, address) = start_hub().await;
    let site = start_site(&hub, address, "").await;
    let mut readings = subscriber(&hub, "s7/plant/early").await;
    send(&site, "plant/early", "1").await;
    let refusal = format!("{} publish to /up", site.fingerprint);
    expect_status(&site, &refusal).await;
    expect_status(&hub, r#""path":"/up""#).await;
    let rule = format!(
        r#"{} has no ACL rule with publish = ["/up"], by key or by the `groups` of a [[peer]]"#,
        site.fingerprint
    );
    assert!(
        String::from_utf8_lossy(&hub.command("status").output().unwrap().stdout).contains(&rule)
    );

    enroll(&hub, &site).await;
    assert_eq!(readings.acknowledge_next("s7/plant/early").await, "1");
    expect_both_directions(&hub, &site).await;

    let other_key = format!("sha256:{}", "ab".repeat(32));
    let mut events = subscriber(&hub, "presence/#").await;
    assert!(
        events
            .acknowledge_next("presence/s7")
            .await
            .contains(r#""online":true"#)
    );
    hub.reload_with(&site.fingerprint, &other_key).await;
    assert!(
        events
            .acknowledge_next("presence/s7")
            .await
            .contains(r#""online":false"#)
    );
    expect_status(&site, &refusal).await;
    expect_status(&site, "subscribe to /down/s7").await;
    send(&site, "plant/early", "2").await;
    hub.reload_with(&other_key, &site.fingerprint).await;
    assert_eq!(readings.acknowledge_next("s7/plant/early").await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn site_cannot_read_or_detect_the_queue_of_another() {
    let (hub, address) = start_hub().await;
    let names = ["absent", "missing"];
    let routes = names.map(|name| {
        format!(
            "[[route]]\nname = '{name}'\nto = {{ listener = 'mqtt' }}
             from = {{ weida = 'HUB/down/{name}', pattern = 'queue' }}\n"
        )
    });
    let site = start_site(&hub, address, &routes.concat()).await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    for name in names {
        expect_status(&site, &format!("subscribe to /down/{name}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_and_unknown_name_hold_up_no_other_site() {
    let (hub, address) = start_hub().await;
    let site = start_site(&hub, address, "").await;
    enroll(&hub, &site).await;
    let mut commands = subscriber(&site, "cmd").await;
    let mut sender = Client::connect(hub.mqtt_port, "sender").await;
    for id in 1..=3000 {
        sender.send(&publish("commands/absent", id, b"open")).await;
    }
    sender
        .send(&publish("commands/unknown", 3001, b"open"))
        .await;
    sender.send(&publish("commands/s7", 3002, b"close")).await;
    assert_eq!(commands.acknowledge_next("cmd").await, "close");
    hub.wait_for_page("/api/v1/deadletters", "commands/unknown", TIMEOUT)
        .await;
    hub.wait_for_page("/api/v1/sites", r#""hub_backlog":3000"#, TIMEOUT)
        .await;
    assert_eq!(
        hub.get("deadletters").await["items"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_of_a_renamed_site_moves_as_the_alarm_says() {
    let (hub, address) = start_hub().await;
    for command in ["open", "close"] {
        send(&hub, "commands/absent", command).await;
    }
    let site = start_site(&hub, address, "").await;
    let mut commands = subscriber(&site, "cmd").await;
    hub.edit(
        &format!("sha256:{}", "00112233445566778899aabbccddeeff".repeat(2)),
        &site.fingerprint,
    );
    hub.reload_with("'absent'", "'s7'").await;
    expect_status(&hub, "spool move queue:/down/absent --to /PATH").await;

    let refused = hub
        .command("spool move queue:/down/absent --to down")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("/down/s7"));
    hub.stdout_of("spool move queue:/down/absent --to /down/s7");
    assert_eq!(commands.acknowledge_next("cmd").await, "open");
    assert_eq!(commands.acknowledge_next("cmd").await, "close");
    weida_testkit::wait_until(|| hub.stdout_of("spool list").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn site_that_is_gone_raises_an_alarm_and_an_event_after_a_restart_of_the_hub() {
    let (mut hub, address) = start_hub().await;
    let mut site = start_site(&hub, address, "").await;
    let mut events = subscriber(&hub, "presence/#").await;
    enroll(&hub, &site).await;
    assert!(
        events
            .acknowledge_next("presence/s7")
            .await
            .contains(r#""online":true"#)
    );
    site.stop().await;
    hub.stop().await;
    hub.restart().await;
    hub.wait_for_page("/api/v1/status", "site_offline", Duration::from_secs(90))
        .await;
    assert!(hub.has_alarm("site_offline", "s7").await);
    assert!(!hub.has_alarm("site_offline", "absent").await);
    let status = hub.command("status").output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&status).contains("backlog 0 here"));
    let mut events = subscriber(&hub, "presence/#").await;
    while !events
        .acknowledge_next("presence/s7")
        .await
        .contains(r#""online":false"#)
    {}
}

#[tokio::test(flavor = "multi_thread")]
async fn reconnection_over_tcp_resends_no_retained_values() {
    let (hub, address) = start_hub().await;
    let relay = TcpRelay::start(address, 1).await.unwrap();
    let site = start_site(&hub, relay.addr(), "").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    expect_status(&site, r#""transport":"tcp""#).await;

    let mut states = subscriber(&hub, "s7/plant/state").await;
    let mut device = Client::connect(site.mqtt_port, "device").await;
    let mut retained = publish("plant/state", 1, b"on");
    retained[0] |= 1;
    device.send(&retained).await;
    assert_eq!(states.acknowledge_next("s7/plant/state").await, "on");
    expect_both_directions(&hub, &site).await;
    let series = r#"route_received_total{route="up""#;
    let before = site.sum_matching(series).await as u64;
    relay.cut();
    weida_testkit::wait_until(|| relay.accepted() > 1).await;
    expect_both_directions(&hub, &site).await;
    states.expect_silence(Duration::from_secs(2)).await;
    assert_eq!(site.sum_matching(series).await as u64, before + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn site_uses_its_proxy_until_udp_works_and_misses_nothing() {
    let (hub, address) = start_hub().await;
    let relay = UdpRelay::start(address, 1).await.unwrap();
    relay.cut();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link = format!("[link]\nproxy = 'http://{}'", proxy.local_addr().unwrap());
    let mut tunnel = tokio::task::JoinSet::new();
    tunnel.spawn(async move {
        let mut client = BufStream::new(proxy.accept().await.unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(client.read_line(&mut head).await.unwrap() > 0);
        }
        let mut client = client.into_inner();
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut server = TcpStream::connect(address).await.unwrap();
        let _: Result<_, _> = copy_bidirectional(&mut client, &mut server).await;
        head
    });
    let subscription = "[[route]]\nname = 'news'\nfrom.weida = 'HUB/news'\nto.listener = 'mqtt'\n";
    let site = start_site(&hub, relay.addr(), &[subscription, &link].concat()).await;
    let mut news = subscriber(&site, "news").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    expect_status(&hub, r#""transport":"tcp""#).await;
    hub.wait_for_page("/api/v1/peers", r#""subscriptions":1"#, TIMEOUT)
        .await;

    // Each round trip over UDP is long enough for several messages to be published.
    relay.faults(|faults| faults.delay = Duration::from_millis(50));
    relay.restore();
    let mut published = 0;
    let publishing = async {
        let mut publisher = Client::connect(hub.mqtt_port, "publisher").await;
        loop {
            published += 1;
            publisher
                .send(&publish("news", 1, published.to_string().as_bytes()))
                .await;
            publisher.expect_bytes(&puback(1)).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let receiving = async {
        let mut expected = 1..;
        let mut next = async || {
            let expected = expected.next().unwrap().to_string();
            assert_eq!(news.acknowledge_next("news").await, expected);
        };
        while !hub
            .get("status")
            .await
            .to_string()
            .contains(r#""transport":"udp""#)
        {
            next().await;
        }
        for _ in 0..50 {
            next().await;
        }
    };
    tokio::select! {
        () = publishing => {}
        () = receiving => {}
    }
    expect_both_directions(&hub, &site).await;
    let head = tokio::time::timeout(TIMEOUT, tunnel.join_all())
        .await
        .unwrap()
        .concat();
    assert!(head.starts_with(&format!("CONNECT {} ", relay.addr())));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_with_qos_0_are_spooled_and_dead_lettered() {
    let (hub, _) = start_hub().await;
    let mut sender = Client::connect(hub.mqtt_port, "sender").await;
    for topic in ["commands/absent"; 30]
        .into_iter()
        .chain(["commands/unknown"])
    {
        let body = [encode_string(topic), b"1".to_vec()].concat();
        sender.send(&packet(0x30, &body)).await;
    }
    hub.wait_for_page("/api/v1/deadletters", "commands/unknown", TIMEOUT)
        .await;
    // The queue takes 10 of them, and the first that waits stays in memory too.
    hub.wait_for_page("/api/v1/routes", r#""spooled_bytes":19"#, TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_site_gets_its_retained_commands_and_no_other_site_a_second_copy() {
    let (hub, address) = start_hub().await;
    let mut sender = Client::connect(hub.mqtt_port, "sender").await;
    for topic in ["commands/absent", "commands/unknown", "commands/s7"] {
        let mut retained = publish(topic, 1, b"config");
        retained[0] |= 1;
        sender.send(&retained).await;
        sender.expect_bytes(&puback(1)).await;
    }
    let site = start_site(&hub, address, "").await;
    let mut commands = subscriber(&site, "cmd").await;
    enroll(&hub, &site).await;
    assert_eq!(commands.acknowledge_next("cmd").await, "config");

    let replacement = start_site(&hub, address, "").await;
    let mut commands = subscriber(&replacement, "cmd").await;
    hub.reload_with(&site.fingerprint, &replacement.fingerprint)
        .await;
    assert_eq!(commands.acknowledge_next("cmd").await, "config");

    let dead_letters = hub.get("deadletters").await;
    assert_eq!(dead_letters["items"].as_array().unwrap().len(), 2);
    send(&hub, "commands/absent", "open").await;
    hub.wait_for_page("/api/v1/sites", r#""hub_backlog":2"#, TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_running_sites_with_one_key_raise_an_alarm() {
    let (hub, address) = start_hub().await;
    let site = start_site(&hub, address, "").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    let key_file = site.path("data/identity.key");
    let identity = format!("[identity]\nkey_file = '{}'", key_file.display());
    let _clone = start_site(&hub, address, &identity).await;
    expect_status(&hub, "site_key_shared").await;
    assert!(hub.has_alarm("site_key_shared", "s7").await);
}
