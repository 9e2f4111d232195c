//! Enrollment of sites at a hub, their queues and health, and what each end may do at the other.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weida::{ClientTrust, Identity, Runtime, RuntimeConfig, ServerTls, TransferMeta};
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};
use weida_testkit::{Signal, TIMEOUT, TcpRelay, free_address, wait_until};

use crate::common::sites::{
    enroll, expect_both_directions, expect_status, send, start_hub, start_hub_with, start_site,
    start_site_at, subscriber,
};

/// Skips the events on `topic` until one contains `text`.
async fn expect_event(events: &mut Client, topic: &str, text: &str) {
    while !events.acknowledge_next(topic).await.contains(text) {}
}

async fn read_past(stream: &mut (impl AsyncRead + Unpin), end: &[u8]) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end) {
        bytes.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    String::from_utf8_lossy(&bytes).into_owned()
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
    expect_event(&mut events, "presence/s7", r#""online":false"#).await;
    expect_status(&site, &refusal).await;
    expect_status(&site, "subscribe to /down/{peer}").await;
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
async fn route_beyond_the_limit_of_a_path_names_the_remedy_and_waits() {
    let route = |name: &str| {
        format!(
            "[[route]]\nname = '{name}'\nfrom = {{ listener = 'mqtt', topic = '{name}' }}
             to.weida = 'HUB/up'\n"
        )
    };
    let (hub, address) = start_hub().await;
    // The site has one route to this path already.
    let routes: String = (1..32).map(|number| route(&format!("r{number}"))).collect();
    let site = start_site(&hub, address, &routes).await;
    enroll(&hub, &site).await;
    let mut readings = subscriber(&hub, "s7/+").await;
    for number in 1..32 {
        let [sent, received] = [format!("r{number}"), format!("s7/r{number}")];
        tokio::join!(
            send(&site, &sent, "1"),
            readings.acknowledge_next(&received)
        );
    }
    expect_both_directions(&hub, &site).await;

    let url = format!("weida://{}@{address}", hub.fingerprint);
    let [first, extra] = ["r1", "extra"].map(|name| route(name).replace("HUB", &url));
    site.reload_with(&first, &format!("{first}{extra}")).await;
    send(&site, "extra", "2").await;
    site.wait_for_page("/api/v1/routes/extra", "32 of them at one path", TIMEOUT)
        .await;
    site.reload_with(&first, "").await;
    assert_eq!(readings.acknowledge_next("s7/extra").await, "2");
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
    wait_until(|| hub.stdout_of("spool list").is_empty()).await;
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
async fn sites_with_one_file_are_added_given_a_new_key_banned_and_removed() {
    let (hub, address) = start_hub().await;
    let mut old = start_site(&hub, address, "").await;
    let new = start_site(&hub, address, "").await;
    wait_until(|| hub.stdout_of("sites").contains(&old.fingerprint)).await;
    hub.stdout_of(&format!("sites add s7 {}", old.fingerprint));
    expect_both_directions(&hub, &old).await;
    assert!(hub.stdout_of("sessions").contains("peer:s7"));
    let mut twice = hub.command(&format!("sites add s8 {}", old.fingerprint));
    assert!(!twice.output().unwrap().status.success());

    old.stop().await;
    hub.stdout_of(&format!("sites add s7 {}", new.fingerprint));
    expect_both_directions(&hub, &new).await;
    hub.stdout_of("bans add peer:s7");
    assert_eq!(hub.stdout_of("bans").matches("peer:s7").count(), 2);
    expect_status(&new, "banned").await;
    hub.stdout_of("bans remove peer:s7");
    assert!(!hub.stdout_of("bans").contains("peer:"));

    hub.stdout_of(&format!("sites remove s7 {}", old.fingerprint));
    let added = std::fs::read_to_string(hub.path("conf.d/added-sites.toml")).unwrap();
    assert!(added.contains(&new.fingerprint) && !added.contains(&old.fingerprint));
    hub.stdout_of("sites remove s7");
    wait_until(|| !hub.stdout_of("sites").contains("s7")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_that_cannot_be_edited_is_printed() {
    let (hub, _) = start_hub().await;
    let key = format!("sha256:{}", "ab".repeat(32));
    // Not even root can create this folder.
    std::os::unix::fs::symlink("missing", hub.path("conf.d")).unwrap();
    for name in ["new", "absent"] {
        let output = hub
            .command(&format!("sites add {name} {key}"))
            .output()
            .unwrap();
        let entry = String::from_utf8(output.stdout).unwrap();
        assert!(!output.status.success());
        assert!(
            entry.starts_with("[[peer]]") && entry.contains(&key),
            "{entry}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_site_follows_its_name() {
    let (hub, address) = start_hub().await;
    let site = start_site(&hub, address, "").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
    let mut commands = subscriber(&site, "cmd").await;
    hub.reload_with("'s7'", "'s8'").await;
    send(&hub, "commands/s8", "close").await;
    expect_event(&mut commands, "cmd", "close").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hub_sees_the_alarms_of_a_site_and_the_site_whether_the_hub_is_reachable() {
    let (mut hub, address) = start_hub().await;
    let route = "[[route]]\nname = 'hub'\nfrom.weida = '$sites'\nto.listener = 'mqtt'\n# VALID";
    let site = start_site(&hub, address, route).await;
    enroll(&hub, &site).await;
    let mut events = subscriber(&hub, "presence/s7").await;
    let hash = site.get("status").await["config_hash"].to_string();
    expect_event(&mut events, "presence/s7", &hash).await;

    site.edit("# VALID", "invalid = 1");
    site.command("reload").output().unwrap();
    expect_event(&mut events, "presence/s7", "reload_rejected").await;
    wait_until(|| hub.stdout_of("sites").contains("reload_rejected")).await;
    hub.wait_for_page("/metrics", r#"site_healthy{site="s7"} 0"#, TIMEOUT)
        .await;
    assert_eq!(hub.page("/metrics").await.matches("site_info{").count(), 1);

    let topic = format!("hub/{address}");
    let mut reachable = subscriber(&site, &topic).await;
    expect_event(&mut reachable, &topic, r#""online":true"#).await;
    hub.stop().await;
    expect_event(&mut reachable, &topic, r#""online":false"#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_that_lists_the_key_of_its_hub_relays_for_its_sites() {
    let (cloud, cloud_address) = start_hub().await;
    let trust = format!("[identity]\ntrust = ['{}']", cloud.fingerprint);
    let (region, address) = start_hub_with(&trust).await;
    let relay = format!("weida = 'weida://{cloud_address}/up', topic = '{{peer}}.{{topic}}'");
    region.edit("listener = 'mqtt', topic = '{peer}/{topic}'", &relay);
    let site = start_site(&region, address, "").await;
    enroll(&region, &site).await;
    cloud.stdout_of(&format!("sites add north {}", region.fingerprint));
    let mut readings = subscriber(&cloud, "north/#").await;
    send(&site, "plant/temp", "21").await;
    assert_eq!(readings.acknowledge_next("north/s7/plant/temp").await, "21");
}

#[tokio::test(flavor = "multi_thread")]
async fn site_skips_unknown_frames_and_refuses_a_command_outside_its_filter() {
    const ACCEPT: &[u8] = b"\x0c";
    const UNKNOWN: &[u8] = b"\x7f\x02hi";
    const OUTSIDE: &[u8] = b"\0\0\0\0\x06\0\x03plc1";
    const INSIDE: &[u8] = b"\0\0\0\0\x06\0\x03cmd2";
    const FIRST_IS_REFUSED: &[u8] = b"\x06\0\x01\x41";

    let config = RuntimeConfig {
        private_capability: Some(0x7767_0002),
        ..RuntimeConfig::default()
    };
    let hub = Runtime::new(config).unwrap().listener();
    let streams = hub.replier("/.link").unwrap();
    let identity = Identity::generate().unwrap();
    let address = free_address();
    let url = format!("weida://{}@{address}", identity.fingerprint().unwrap());
    let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
    let _binding = hub.bind_quic(address, tls).await.unwrap();
    let site = start_site_at(&url, "").await;
    let mut everything = subscriber(&site, "#").await;

    let exchange = async {
        let (request, mut body) = loop {
            let mut request = streams.accept().await.unwrap();
            let mut body = request.take_body();
            let opening = body.read_chunk(1024).await.unwrap().unwrap();
            if String::from_utf8_lossy(&opening).contains("/down") {
                break (request, body);
            }
        };
        let mut block = [UNKNOWN, ACCEPT, OUTSIDE, UNKNOWN, INSIDE].concat();
        block.insert(0, u8::try_from(2 * block.len()).unwrap());
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_chunk(block).await.unwrap();
        assert_eq!(everything.acknowledge_next("cmd").await, "2");
        read_past(&mut body, FIRST_IS_REFUSED).await;
    };
    timeout(TIMEOUT, exchange).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn route_that_confines_a_site_removes_its_reply_address() {
    let (hub, address) = start_hub().await;
    hub.edit("publish = ['/up']", "publish = ['/up', '/open']");
    hub.edit(
        "# MORE",
        "[[route]]\nname = 'open'\nfrom.weida = '/open'\nto.listener = 'mqtt'\n# MORE",
    );
    let routes = ["up", "open"].map(|path| {
        format!(
            "[[route]]\nname = 'to-{path}'\nfrom = {{ listener = 'mqtt', topic = '{path}' }}
             to.weida = 'HUB/{path}'\nheaders.set.reply-to = 'commands/absent'\n"
        )
    });
    let site = start_site(&hub, address, &routes.concat()).await;
    enroll(&hub, &site).await;
    // Only MQTT 5 has a reply address.
    let mut consumer = TcpStream::connect(hub.mqtt_address()).await.unwrap();
    let connect = packet(0x10, b"\0\x04MQTT\x05\x02\0\0\0\0\x01c");
    let subscribe = packet(0x82, b"\0\x01\0\0\x01#\0");
    consumer
        .write_all(&[connect, subscribe].concat())
        .await
        .unwrap();
    read_past(&mut consumer, b"\x90\x04\0\x01").await;
    for (path, has_address) in [("up", false), ("open", true)] {
        send(&site, path, "END").await;
        let received = read_past(&mut consumer, b"END").await;
        assert_eq!(received.contains("commands/absent"), has_address, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn site_uses_tcp_where_another_server_has_the_udp_port() {
    let (hub, address) = start_hub().await;
    let other = Runtime::new(RuntimeConfig::default()).unwrap().listener();
    let (relay, _binding) = loop {
        let relay = TcpRelay::start(address, 1).await.unwrap();
        if let Ok(binding) = other
            .bind_quic(relay.addr(), Identity::generate().unwrap())
            .await
        {
            break (relay, binding);
        }
    };
    let site = start_site(&hub, relay.addr(), "").await;
    enroll(&hub, &site).await;
    expect_both_directions(&hub, &site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_for_all_reach_a_new_site_and_a_replaced_one() {
    const TO_ALL: &str = "[[route]]\nname = 'all'\nfrom = { listener = 'mqtt', topic = 'all/#' }
        to = { weida = '/all', pattern = 'subscriptions' }\noverflow = 'block'
        [[acl]]\nprincipals = ['group:sites']\nsubscribe = ['/all']";
    const FROM_HUB: &str = "[[route]]\nname = 'all'\nto = { listener = 'mqtt' }
        from = { weida = 'HUB/all', subscription = 'all' }";
    let (hub, address) = start_hub_with(TO_ALL).await;
    let mut sender = Client::connect(hub.mqtt_port, "").await;
    let mut retained = publish("all/settings", 1, b"v2");
    retained[0] |= 1;
    sender.send(&retained).await;
    sender.expect_bytes(&puback(1)).await;

    let old = start_site(&hub, address, FROM_HUB).await;
    let mut settings = subscriber(&old, "all/settings").await;
    enroll(&hub, &old).await;
    assert_eq!(settings.acknowledge_next("all/settings").await, "v2");
    let old_key = old.fingerprint.clone();
    drop(old);
    send(&hub, "all/recall", "41").await;

    let new = start_site(&hub, address, FROM_HUB).await;
    let mut settings = subscriber(&new, "all/settings").await;
    let mut recalls = subscriber(&new, "all/recall").await;
    hub.reload_with(&old_key, &new.fingerprint).await;
    assert_eq!(recalls.acknowledge_next("all/recall").await, "41");
    assert_eq!(settings.acknowledge_next("all/settings").await, "v2");
}

#[tokio::test(flavor = "multi_thread")]
async fn site_that_missed_a_retained_message_ends_on_the_newest_value() {
    const TO_ALL: &str = "[[route]]\nname = 'all'\nfrom = { listener = 'mqtt', topic = 'all/#' }
        to = { weida = '/all' }\n[[acl]]\nprincipals = ['group:sites']\nsubscribe = ['/all']";
    const FROM_HUB: &str = "[[route]]\nname = 'all'\nfrom = { weida = 'HUB/all' }
        to = { listener = 'mqtt' }";
    async fn send_long(sender: &mut Client, first_byte: u8, topic: &str, payload: &[u8]) {
        let body = [&encode_string(topic)[..], &[0, 1], payload].concat();
        sender.send(&packet(first_byte, &body)).await;
        sender.expect_bytes(&puback(1)).await;
    }

    let (hub, address) = start_hub_with(TO_ALL).await;
    let mut sender = Client::connect(hub.mqtt_port, "").await;
    send_long(&mut sender, 0x33, "all/settings", b"old").await;
    let mut site = start_site(&hub, address, FROM_HUB).await;
    let mut settings = subscriber(&site, "all/settings").await;
    enroll(&hub, &site).await;
    assert_eq!(settings.acknowledge_next("all/settings").await, "old");

    site.signal(Signal::Stop);
    // The link must not be able to compress this. The short ones fill what the long ones leave.
    let noise = (0..12_500_u64).flat_map(|number| {
        BuildHasherDefault::<DefaultHasher>::default()
            .hash_one(number)
            .to_be_bytes()
    });
    let noise = Vec::from_iter(noise);
    for (count, size) in [(110, noise.len()), (11, 10_000)] {
        for _ in 0..count {
            send_long(&mut sender, 0x32, "all/noise", &noise[..size]).await;
        }
    }
    let new = "new".repeat(4000);
    send_long(&mut sender, 0x33, "all/settings", new.as_bytes()).await;
    hub.wait_for_page("/api/v1/status", "subscriber_queue_full", TIMEOUT)
        .await;
    site.signal(Signal::Cont);
    assert_eq!(settings.acknowledge_next("all/settings").await, new);
}
