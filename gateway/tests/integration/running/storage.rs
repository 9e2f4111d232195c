//! Tests of spools and dead letters, observed through the admin API and the CLI. The test itself
//! plays the brokers.

use std::net::TcpListener;

use crate::common::brokers::{accept_mqtt, ack_publish, configure_with_broker, with_route_keys};
use crate::common::running::{BlockingGateway, wait_until};
use crate::running::brokers::discard_backlog;

const SUCCESS: u8 = 0;
const NOT_AUTHORIZED: u8 = 0x87;

#[test]
fn mqtt_session_without_a_reader_is_an_alarm_and_blocks_a_retirement() {
    let reader = "[[route]]\nname = 'in'\nfrom = { broker = 'b', topic = 'u' }\n\
                  to = { listener = 'mqtt' }";
    let (gateway, socket) = with_route_keys("", reader);
    let _broker = accept_mqtt(&socket);

    // The new route takes over the session, so the old ID leaves nothing behind.
    gateway.reload_with("name = 'in'", "name = 'next'");
    assert_eq!(gateway.stdout_of("spool list"), "");

    gateway.reload_with(&reader.replace("'in'", "'next'"), "");
    wait_until(|| gateway.has_alarm("spool_orphaned", "next"));
    gateway.request("POST", "retire");
    assert!(gateway.get("retire").to_string().contains("route next"));
    wait_until(|| {
        gateway
            .command("spool discard next")
            .output()
            .unwrap()
            .status
            .success()
    });
    assert!(!gateway.get("retire").to_string().contains("route next"));
}

#[test]
fn spool_without_its_route_is_an_alarm_until_the_route_is_back() {
    let (mut gateway, socket) = with_route_keys("overflow = 'spill'", "");
    let mut client = gateway.client("a");
    client.publish();
    client.receive(0x40);
    drop(client);
    assert!(!gateway.has_alarm("spool_orphaned", "out"));

    gateway.reload_with("name = 'out'", "name = 'renamed'");
    wait_until(|| gateway.has_alarm("spool_orphaned", "out"));
    gateway.stop();
    discard_backlog(&socket);
    gateway.start();
    wait_until(|| gateway.has_alarm("spool_orphaned", "out"));

    let mut broker = accept_mqtt(&socket);
    gateway.reload_with("name = 'renamed'", "name = 'renamed'\nid = 'out'");
    wait_until(|| !gateway.has_alarm("spool_orphaned", "out"));
    assert!(ack_publish(&mut broker, "t", SUCCESS).ends_with(b"x"));
}

/// Leaves a dead letter and three spooled messages in the route `out`.
fn with_stored_messages() -> (BlockingGateway, TcpListener) {
    let (gateway, socket) = with_route_keys("overflow = 'spill'", "");
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    client.publish();
    ack_publish(&mut broker, "t", NOT_AUTHORIZED);
    client.receive(0x40);
    drop(broker);
    for _ in 0..3 {
        client.publish();
        client.receive(0x40);
    }
    (gateway, socket)
}

#[test]
fn renamed_route_keeps_its_stored_messages() {
    for restarts in [false, true] {
        let (mut gateway, socket) = with_stored_messages();
        if restarts {
            gateway.stop();
            gateway.edit("name = 'out'", "name = 'new'\nid = 'out'");
            gateway.start();
        } else {
            gateway.reload_with("name = 'out'", "name = 'new'\nid = 'out'");
        }
        let mut client = gateway.client("a");
        client.send(0x32, b"\0\x01t\0\x01\0newest");
        client.receive(0x40);
        wait_until(|| gateway.get("routes/new")["dead_letters"] == 1);
        assert_eq!(gateway.stdout_of("spool list"), "");
        drop(client);

        gateway.stop();
        discard_backlog(&socket);
        gateway.start();
        let mut broker = accept_mqtt(&socket);
        for payload in ["x", "x", "x", "newest"] {
            assert!(ack_publish(&mut broker, "t", SUCCESS).ends_with(payload.as_bytes()));
        }
    }
}

#[test]
fn stored_messages_follow_their_route_when_its_name_is_reused() {
    for restarts in [false, true] {
        let (mut gateway, socket) = with_stored_messages();
        let old = "name = 'out'";
        let new = "name = 'out'\nid = 'other'\nfrom = { listener = 'mqtt', topic = 'other' }\n\
                   to = { broker = 'b', topic = 'wrong' }\n[[route]]\nname = 'new'\nid = 'out'";
        if restarts {
            gateway.stop();
            gateway.edit(old, new);
            gateway.start();
        } else {
            gateway.reload_with(old, new);
        }
        wait_until(|| gateway.get("routes/new")["dead_letters"] == 1);
        assert_eq!(gateway.get("routes/out")["dead_letters"], 0);

        gateway.stop();
        discard_backlog(&socket);
        gateway.start();
        let mut broker = accept_mqtt(&socket);
        for _ in 0..3 {
            assert!(ack_publish(&mut broker, "t", SUCCESS).ends_with(b"x"));
        }
        assert_eq!(gateway.stdout_of("spool list"), "");
    }
}

#[test]
fn check_and_the_alarm_print_the_id_line_that_keeps_the_state() {
    let (gateway, _socket) = with_stored_messages();
    assert!(!gateway.stdout_of("check").contains("id = "));
    gateway.edit("name = 'out'", "name = 'new'");
    wait_until(|| gateway.stdout_of("check").contains("4 stored messages"));
    let output = gateway.stdout_of("check");
    assert!(output.contains("id = \"out\""), "{output}");
    gateway.edit("name = 'new'", "name = 'new'\nid = 'out'");
    assert!(!gateway.stdout_of("check").contains("id = "));

    gateway.reload_with("id = 'out'", "");
    wait_until(|| gateway.has_alarm("spool_orphaned", "out"));
    let alarms = gateway.get("status")["alarms"].to_string();
    for way in [r#"id = \"out\""#, "spool move out", "spool discard out"] {
        assert!(alarms.contains(way), "{alarms}");
    }
    let route = gateway.get("routes/new");
    assert_eq!(route["queued"], 0);
    assert_eq!(route["dead_letters"], 0);
}

#[test]
fn reload_warns_once_that_a_renamed_route_leaves_its_backlog() {
    let (gateway, _socket) = with_stored_messages();
    let warnings =
        || String::from_utf8(gateway.command("reload").output().unwrap().stderr).unwrap();
    gateway.edit("name = 'out'", "name = 'kept'\nid = 'out'");
    assert!(!warnings().contains("stored messages"));
    gateway.edit("id = 'out'", "");
    let printed = warnings();
    for part in [
        "warning: `out` was removed or renamed",
        "id = \"out\"",
        "spool move out",
    ] {
        assert_eq!(printed.matches(part).count(), 1, "{printed}");
    }
    wait_until(|| gateway.has_alarm("spool_orphaned", "out"));
    assert!(!warnings().contains("stored messages"));
}

/// Replaces the route `out` and its stored messages by the route `new`.
fn with_orphaned_spool() -> (BlockingGateway, TcpListener) {
    let (gateway, socket) = with_stored_messages();
    gateway.reload_with("name = 'out'", "name = 'new'");
    wait_until(|| {
        gateway
            .command("spool export out")
            .output()
            .unwrap()
            .status
            .success()
    });
    assert_eq!(
        gateway.stdout_of("spool list"),
        "ID   MESSAGES  AT THE SOURCE\nout  4         -\n"
    );
    (gateway, socket)
}

#[test]
fn orphaned_spool_is_exported_and_moved_after_a_restart() {
    let (mut gateway, socket) = with_orphaned_spool();
    gateway.stop();
    discard_backlog(&socket);
    gateway.start();

    let export = gateway.stdout_of("spool export out");
    let parse = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
    let messages: Vec<_> = export.lines().map(parse).collect();
    let is_dead_letter = messages.iter().map(|message| message["error"].is_string());
    assert!(is_dead_letter.eq([false, false, false, true]), "{export}");
    assert!(messages.iter().all(|message| message["payload"] == "x"));

    let mut broker = accept_mqtt(&socket);
    gateway.stdout_of("spool move out --to new");
    for _ in 0..3 {
        assert!(ack_publish(&mut broker, "t", SUCCESS).ends_with(b"x"));
    }
    wait_until(|| gateway.stdout_of("spool list").is_empty());
    assert_eq!(gateway.get("routes/new")["dead_letters"], 1);

    drop((broker, socket));
    gateway.stop();
    gateway.start();
    assert_eq!(gateway.stdout_of("spool list"), "");
    assert_eq!(gateway.get("routes/new")["dead_letters"], 1);
}

#[test]
fn discarded_spool_stays_empty_when_its_route_returns() {
    let (gateway, _socket) = with_orphaned_spool();
    let running = gateway.command("spool discard new").output().unwrap();
    assert!(!running.status.success());
    let output = gateway.stdout_of("spool discard out");
    assert_eq!(output, "4 messages discarded\n");

    gateway.reload_with("name = 'new'", "name = 'out'");
    let route = gateway.get("routes/out");
    let counts = ["queued", "dead_letters", "spooled_bytes"].map(|key| &route[key]);
    assert_eq!(counts, [0, 0, 0]);
}

#[test]
fn topic_is_exported_and_discarded_from_a_paused_route_whose_alarm_names_the_sender() {
    let (mut gateway, _socket) = configure_with_broker("", "");
    gateway.edit("topic = 't'", "topic = '+/t'");
    gateway.start_as(|builder| builder.env("WEIDA_ALARM_TIMER", "0s"));
    gateway.stdout_of("routes pause out");
    let mut client = gateway.client("busy");
    for (topic, payload) in [("a/t", "1"), ("b/t", "2"), ("a/t", "3"), ("b/t", "4")] {
        client.send(0x32, format!("\0\x03{topic}\0\x01\0{payload}").as_bytes());
        client.receive(0x40);
    }
    let payloads = |arguments: &str| -> Vec<serde_json::Value> {
        let export = gateway.stdout_of(&format!("spool export {arguments}"));
        let parse = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
        let messages = export.lines().map(parse);
        messages.map(|message| message["payload"].clone()).collect()
    };
    assert_eq!(payloads("out --topic b/#"), ["2", "4"]);

    // With a slow disk, the command may stop early and has to be repeated.
    wait_until(|| {
        let mut discard = gateway.command("spool discard out --topic b/#");
        discard.output().unwrap().status.success() && payloads("out --topic b/#").is_empty()
    });
    assert_eq!(payloads("out"), ["1", "3"]);
    let sender = r#"most of the backlog is from the client \"busy\""#;
    wait_until(|| gateway.get("status")["alarms"].to_string().contains(sender));
    assert!(gateway.has_alarm("messages_waiting", "out"));
}

#[test]
fn evicting_a_dead_letter_is_an_alarm() {
    let keys = "overflow = 'block'\ndead_letter = { max_messages = 2, on_full = 'drop-oldest' }";
    let (gateway, socket) = with_route_keys(keys, "");
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    for _ in 0..3 {
        assert!(!gateway.has_alarm("dead_letters_evicted", "out"));
        client.publish();
        ack_publish(&mut broker, "t", NOT_AUTHORIZED);
        client.receive(0x40);
    }
    wait_until(|| gateway.has_alarm("dead_letters_evicted", "out"));
    assert_eq!(gateway.get("routes/out")["dead_letters"], 2);
}

#[test]
fn dead_letters_of_a_wrong_template_are_shown_and_replayed_once_after_the_fix() {
    let (gateway, socket) = with_route_keys("overflow = 'block'", "");
    let mut broker = accept_mqtt(&socket);
    gateway.reload_with("qos = 1", "qos = 1, topic = '{meta.missing}'");
    let mut client = gateway.client("a");
    for _ in 0..10 {
        client.publish();
        client.receive(0x40);
    }
    for command in ["status", "routes list"] {
        let output = gateway.command(command).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        for part in ["out    failing  10        0 ", "dead lettered 10"] {
            assert!(output.contains(part), "{output}");
        }
    }

    gateway.reload_with("{meta.missing}", "fixed");
    gateway.stdout_of("routes dead replay out");
    for _ in 0..10 {
        ack_publish(&mut broker, "fixed", SUCCESS);
    }
    wait_until(|| gateway.get("routes/out")["delivered"] == 10);
    let route = gateway.get("routes/out");
    assert_eq!(
        [
            &route["dead_letters"],
            &route["in_flight"],
            &route["queued"]
        ],
        [0, 0, 0]
    );
}

#[test]
fn replay_overwrites_a_newer_retained_message_only_if_it_is_forced() {
    let (mut gateway, socket) = configure_with_broker("", "");
    gateway.edit("name = 'out'", "name = 'out'\noverflow = 'block'");
    // A value that the listener retains might be sent twice, because a new connection gets those.
    gateway.edit("qos = 1", "qos = 1, retain = true");
    gateway.start();
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    let mut confirm = |reason| {
        let publish = broker.receive(0x33);
        broker.send(0x40, &[publish[3], publish[4], reason]);
        publish
    };
    for (payload, reason) in [("open", 0x99), ("closed", SUCCESS)] {
        client.send(0x32, &[b"\0\x01t\0\x01\0", payload.as_bytes()].concat());
        confirm(reason);
        client.receive(0x40);
    }
    for command in ["routes dead replay out", "routes dead replay out --id 0"] {
        let output = gateway.stdout_of(command);
        assert!(output.starts_with("0 messages queued"), "{output}");
        assert!(output.contains("\n1 not replayed"), "{output}");
    }
    gateway.stdout_of("routes dead replay out --force");
    assert!(confirm(SUCCESS).ends_with(b"open"));
    wait_until(|| gateway.get("routes/out")["dead_letters"] == 0);
}

#[test]
fn replay_does_not_reach_a_name_that_is_denied_to_the_sender() {
    let (gateway, socket) = with_route_keys("overflow = 'block'", "");
    let mut broker = accept_mqtt(&socket);
    gateway.edit("\npublish = ", "\ndeny_publish = ['cmd/#']\npublish = ");
    gateway.reload_with("qos = 1", "qos = 1, topic = '{json.typo}/open'");
    let mut client = gateway.client("a");
    for payload in [r#"{"to":"cmd"}"#, r#"{"to":"door"}"#] {
        client.send(0x32, &[b"\0\x01t\0\x01\0", payload.as_bytes()].concat());
        client.receive(0x40);
    }
    gateway.reload_with("json.typo", "json.to");
    gateway.stdout_of("routes dead replay out");
    ack_publish(&mut broker, "door/open", SUCCESS);
    wait_until(|| gateway.get("routes/out")["dead_lettered"] == 3);
    let dead_letters = gateway.get("deadletters")["items"].to_string();
    assert!(dead_letters.contains("not_authorized"), "{dead_letters}");
}

/// Starts a route whose dead letters go to a second broker. Returns the sockets of both brokers.
fn start_with_dead_letter_broker(keys: &str) -> (BlockingGateway, TcpListener, TcpListener) {
    let dead = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = dead.local_addr().unwrap();
    let table = format!("[[broker]]\nname = 'dead'\nprotocol = 'mqtt'\nurl = 'mqtt://{address}'");
    let keys = format!(
        "transform = '\"changed\"'\n\
         dead_letter.to = {{ broker = 'dead', topic = 'd/{{topic}}' }}\n{keys}"
    );
    let (mut gateway, socket) = configure_with_broker("drain_timeout = '2m'", &table);
    gateway.edit("name = 'out'", &format!("name = 'out'\n{keys}"));
    gateway.edit("topic = 't'", "topic = '+'");
    gateway.start();
    (gateway, socket, dead)
}

#[test]
fn forwarded_dead_letter_waits_in_the_spool_until_its_destination_is_back() {
    let (gateway, socket, dead) = start_with_dead_letter_broker("overflow = 'block'");
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    client.publish();
    ack_publish(&mut broker, "t", NOT_AUTHORIZED);
    client.receive(0x40);
    assert_eq!(gateway.get("routes/out.dead")["received"], 1);

    // The first connection ends with the dead letter in flight.
    accept_mqtt(&dead).receive(0x32);
    let mut dead = accept_mqtt(&dead);
    let dead_letter = ack_publish(&mut dead, "d/t", SUCCESS)
        .escape_ascii()
        .to_string();
    assert!(
        dead_letter.contains("weida-reason") && dead_letter.ends_with('x'),
        "{dead_letter}"
    );
    assert_eq!(gateway.get("routes/out")["dead_lettered"], 1);
    assert_eq!(gateway.get("deadletters")["items"], serde_json::json!([]));
}

#[test]
fn full_spool_of_forwarded_dead_letters_evicts_its_oldest() {
    let keys = "overflow = 'block'\ndead_letter.max_messages = 3\n\
                dead_letter.on_full = 'drop-oldest'";
    let (gateway, socket, dead) = start_with_dead_letter_broker(keys);
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    for _ in 0..5 {
        client.publish();
        ack_publish(&mut broker, "t", NOT_AUTHORIZED);
        client.receive(0x40);
    }
    assert_eq!(gateway.get("deadletters")["items"], serde_json::json!([]));
    wait_until(|| gateway.has_alarm("dead_letters_evicted", "out"));

    let mut dead = accept_mqtt(&dead);
    for _ in 0..3 {
        ack_publish(&mut dead, "d/t", SUCCESS);
    }
    wait_until(|| gateway.get("routes/out.dead")["delivered"] == 3);
    assert_eq!(gateway.get("routes/out.dead")["filtered"], 2);
}

#[test]
fn full_spool_of_forwarded_dead_letters_evicts_its_largest_topic() {
    let keys = "overflow = 'spill'\ndead_letter.max_messages = 3";
    let (gateway, socket, dead) = start_with_dead_letter_broker(keys);
    let mut client = gateway.client("a");
    let published = ["u", "t", "t", "t", "t"];
    for topic in published {
        client.send(0x32, format!("\0\x01{topic}\0\x01\0x").as_bytes());
        client.receive(0x40);
    }
    let mut broker = accept_mqtt(&socket);
    for (topic, count) in published.into_iter().zip(1_u64..) {
        ack_publish(&mut broker, topic, NOT_AUTHORIZED);
        wait_until(|| gateway.get("routes/out.dead")["received"] == count);
    }
    assert_eq!(gateway.get("routes/out.dead")["filtered"], 2);

    let mut dead = accept_mqtt(&dead);
    let mut topics = [(); 3].map(|()| dead.receive(0x32)[2..5].to_vec());
    topics.sort();
    assert_eq!(topics, [b"d/t", b"d/t", b"d/u"]);
}

#[test]
fn dead_letter_that_its_destination_rejects_is_stored_once() {
    let (gateway, socket, dead) = start_with_dead_letter_broker("overflow = 'block'");
    let mut broker = accept_mqtt(&socket);
    let mut dead = accept_mqtt(&dead);
    let mut client = gateway.client("a");
    client.publish();
    ack_publish(&mut broker, "t", NOT_AUTHORIZED);
    ack_publish(&mut dead, "d/t", NOT_AUTHORIZED);
    client.receive(0x40);
    let dead_letters = gateway.get("deadletters?payload=1");
    let dead_letters = dead_letters["items"].as_array().unwrap();
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(dead_letters[0]["payload"], "x");
}
