//! Spools and dead letters as an operator sees them. The test plays the brokers.

use std::net::TcpListener;

use crate::brokers::{answer, discard_backlog, welcome, welcome_again, with_route_keys};
use crate::world::{Gateway, until};

const SUCCESS: u8 = 0;
const NOT_AUTHORIZED: u8 = 0x87;

#[test]
fn spool_without_its_route_is_an_alarm_until_the_route_is_back() {
    let (mut gateway, socket) = with_route_keys("overflow = 'spill'", "");
    let mut client = gateway.client("a");
    client.publish();
    client.hear(0x40);
    drop(client);
    assert!(!gateway.has_alarm("spool_orphaned", "out"));

    gateway.reload_with("name = 'out'", "name = 'renamed'");
    until(|| gateway.has_alarm("spool_orphaned", "out"));
    gateway.stop();
    discard_backlog(&socket);
    gateway.start();
    until(|| gateway.has_alarm("spool_orphaned", "out"));

    let broker = welcome(&socket);
    gateway.reload_with("name = 'renamed'", "name = 'out'");
    let mut broker = welcome_again(broker, &socket);
    until(|| !gateway.has_alarm("spool_orphaned", "out"));
    assert!(answer(&mut broker, "t", SUCCESS).ends_with(b"x"));
}

#[test]
fn evicting_a_dead_letter_is_an_alarm() {
    let keys = "dead_letter = { max_messages = 2, on_full = 'drop-oldest' }";
    let (gateway, socket) = with_route_keys(keys, "");
    let mut broker = welcome(&socket);
    let mut client = gateway.client("a");
    for _ in 0..3 {
        assert!(!gateway.has_alarm("dead_letters_evicted", "out"));
        client.publish();
        answer(&mut broker, "t", NOT_AUTHORIZED);
        client.hear(0x40);
    }
    until(|| gateway.has_alarm("dead_letters_evicted", "out"));
    assert_eq!(gateway.get("routes/out")["dead_letters"], 2);
}

#[test]
fn dead_letters_of_a_wrong_template_are_shown_and_replayed_once_after_the_fix() {
    let (gateway, socket) = with_route_keys("", "");
    let broker = welcome(&socket);
    gateway.reload_with("qos = 1", "qos = 1, topic = '{meta.missing}'");
    let broker = welcome_again(broker, &socket);
    let mut client = gateway.client("a");
    for _ in 0..10 {
        client.publish();
        client.hear(0x40);
    }
    for command in ["status", "routes list"] {
        let output = gateway.command(command).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        for part in [
            "out failing",
            "received 10, delivered 0",
            "dead lettered 10",
        ] {
            assert!(output.contains(part), "{output}");
        }
    }

    gateway.reload_with("{meta.missing}", "fixed");
    let mut broker = welcome_again(broker, &socket);
    gateway.says("routes dead replay out");
    for _ in 0..10 {
        answer(&mut broker, "fixed", SUCCESS);
    }
    until(|| gateway.get("routes/out")["delivered"] == 10);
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

/// Starts a route whose dead letters go to a second broker. Returns the sockets of both brokers.
fn forwarding() -> (Gateway, TcpListener, TcpListener) {
    let dead = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = dead.local_addr().unwrap();
    let table = format!("[[broker]]\nname = 'dead'\nprotocol = 'mqtt'\nurl = 'mqtt://{address}'");
    let keys = "dead_letter.to = { broker = 'dead', topic = 'd/{topic}' }";
    let (gateway, socket) = with_route_keys(keys, &table);
    (gateway, socket, dead)
}

#[test]
fn forwarded_dead_letter_is_acknowledged_only_after_its_destination_is_back() {
    let (gateway, socket, dead) = forwarding();
    let (mut broker, mut client) = (welcome(&socket), gateway.client("a"));
    client.publish();
    answer(&mut broker, "t", NOT_AUTHORIZED);
    until(|| gateway.get("routes/out.dead")["received"] == 1);
    // A PUBACK would arrive before the PINGRESP.
    client.ping();

    // The first connection ends with the dead letter in flight.
    welcome(&dead).hear(0x32);
    client.ping();
    let mut dead = welcome(&dead);
    let letter = answer(&mut dead, "d/t", SUCCESS).escape_ascii().to_string();
    assert!(
        letter.contains("weida-reason") && letter.ends_with('x'),
        "{letter}"
    );
    client.hear(0x40);
    assert_eq!(gateway.get("routes/out")["dead_lettered"], 1);
    assert_eq!(gateway.get("deadletters")["items"], serde_json::json!([]));
}

#[test]
fn dead_letter_that_its_destination_rejects_is_stored_once() {
    let (gateway, socket, dead) = forwarding();
    let (mut broker, mut dead) = (welcome(&socket), welcome(&dead));
    let mut client = gateway.client("a");
    client.publish();
    answer(&mut broker, "t", NOT_AUTHORIZED);
    answer(&mut dead, "d/t", NOT_AUTHORIZED);
    client.hear(0x40);
    let letters = gateway.get("deadletters?payload=1");
    let letters = letters["items"].as_array().unwrap();
    assert_eq!(letters.len(), 1);
    assert_eq!(letters[0]["payload"], "x");
}
