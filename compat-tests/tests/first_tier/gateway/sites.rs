//! Enrollment of sites at a hub, and their queues.

use weida_testkit::TIMEOUT;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback, publish};

use crate::common::sites::{
    enroll, expect_both_directions, expect_status, send, start_hub, start_site, subscriber,
};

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
