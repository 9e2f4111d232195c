//! Sites that are gone, cloned or without UDP, and commands that time out. These need real timers.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};
use weida_testkit::{Direction, TIMEOUT, TcpRelay, UdpRelay};

use crate::common::sites::{
    enroll, expect_both_directions, expect_status, send, start_hub, start_hub_with, start_site,
    subscriber,
};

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
    let status = String::from_utf8_lossy(&status);
    let row = status.lines().find(|line| line.starts_with("s7 ")).unwrap();
    assert!(row.split_whitespace().rev().take(2).eq(["0", "-"]), "{row}");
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

/// The hub's packets keep arriving, as they do while it has messages to send or to repeat.
#[tokio::test(flavor = "multi_thread")]
async fn site_changes_to_tcp_when_only_its_outgoing_udp_is_dropped() {
    let (hub, address) = start_hub().await;
    // The site dials one port number over both protocols.
    let (relay, fallback) = loop {
        let relay = UdpRelay::start(address, 1).await.unwrap();
        if let Ok(fallback) = TcpListener::bind(relay.addr()).await {
            break (relay, fallback);
        }
    };
    let mut tasks = tokio::task::JoinSet::new();
    let site = start_site(&hub, relay.addr(), "").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    expect_status(&site, r#""transport":"udp""#).await;
    relay.cut_only(Direction::Up);
    tasks.spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let mut client = fallback.accept().await.unwrap().0;
            let mut server = TcpStream::connect(address).await.unwrap();
            connections.spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let commands = async {
        loop {
            send(&hub, "commands/s7", "open").await;
            send(&site, "plant/reading", "7").await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        () = commands => {}
        () = expect_status(&site, r#""transport":"tcp""#) => {}
    }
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

#[tokio::test(flavor = "multi_thread")]
async fn site_uses_tcp_where_a_firewall_drops_udp_after_the_handshake() {
    let (hub, address) = start_hub().await;
    let (relay, socket) = loop {
        let relay = TcpRelay::start(address, 1).await.unwrap();
        if let Ok(socket) = UdpSocket::bind(relay.addr()).await {
            break (relay, socket);
        }
    };
    let mut firewall = tokio::task::JoinSet::new();
    firewall.spawn(async move {
        let mut packet = [0; 1500];
        let mut since_handshake = 0;
        let (_, site) = socket.peek_from(&mut packet).await.unwrap();
        while let Ok((length, from)) = socket.recv_from(&mut packet).await {
            since_handshake = if packet[0] & 0x80 == 0 {
                since_handshake + 1
            } else {
                0
            };
            if since_handshake < 30 {
                let to = if from == site { address } else { site };
                socket.send_to(&packet[..length], to).await.unwrap();
            }
        }
    });
    let route = "[[route]]\nname = 'pictures'\nfrom = { listener = 'mqtt', topic = 'picture' }
                 to = { weida = 'HUB/up', compress = false }";
    let site = start_site(&hub, relay.addr(), route).await;
    enroll(&hub, &site).await;
    let mut camera = Client::connect(site.mqtt_port, "camera").await;
    let picture = [encode_string("picture"), vec![0, 1], vec![7; 200_000]];
    camera.send(&packet(0x32, &picture.concat())).await;
    expect_status(&site, r#""transport":"tcp""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn command_times_out_in_the_queue_and_at_the_site() {
    let (hub, address) = start_hub().await;
    hub.reload_with("name = 'down'", "name = 'down'\ntimeout = '3s'")
        .await;
    let site = start_site(&hub, address, "").await;
    enroll(&hub, &site).await;
    send(&hub, "commands/absent", "open").await;
    // The site has no subscriber. On a busy machine, a command may time out before it gets there.
    let is_dead_lettered = async || {
        send(&hub, "commands/s7", "open").await;
        let letters = site.command("routes dead list down").output().unwrap();
        String::from_utf8_lossy(&letters.stdout)
            .contains("expired")
            .then_some(())
    };
    weida_testkit::eventually_some(is_dead_lettered, TIMEOUT)
        .await
        .unwrap();
    let expired = r#"queue_expired_total{queue="/down/absent"} 1"#;
    hub.wait_for_page("/metrics", expired, TIMEOUT).await;
    let alarm = r#"code="queue_timeout",severity="warning",subject="/down/absent""#;
    hub.wait_for_page("/metrics", alarm, TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_of_the_cloud_raises_an_alarm_at_the_region() {
    let (cloud, address) = start_hub().await;
    cloud.edit("name = 'down'", "name = 'down'\ntimeout = '3s'");
    let relay = format!(
        "[[route]]\nname = 'relay'\nto = {{ weida = '/relayed', pattern = 'queue' }}
         from = {{ weida = 'weida://{}@{address}/down/s7', pattern = 'queue' }}",
        cloud.fingerprint
    );
    let (region, _) = start_hub_with(&relay).await;
    enroll(&cloud, &region).await;
    let consumers = r#"queue_consumers{queue="/down/s7"} 1"#;
    cloud.wait_for_page("/metrics", consumers, TIMEOUT).await;
    send(&cloud, "commands/s7", "open").await;
    let alarm = r#"code="queue_timeout",severity="warning",subject="/relayed""#;
    region.wait_for_page("/metrics", alarm, TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_key_gets_commands_only_while_the_new_one_is_not_connected() {
    let (hub, address) = start_hub().await;
    let mut old = start_site(&hub, address, "").await;
    let mut new = start_site(&hub, address, "").await;
    old.stop().await;
    hub.stdout_of(&format!("sites add s7 {}", old.fingerprint));
    hub.stdout_of(&format!("sites add s7 {}", new.fingerprint));
    expect_both_directions(&hub, &new).await;

    old.restart().await;
    let consumers = r#"queue_consumers{queue="/down/s7"} 2"#;
    hub.wait_for_page("/metrics", consumers, TIMEOUT).await;
    expect_both_directions(&hub, &new).await;
    new.stop().await;
    expect_both_directions(&hub, &old).await;
}
