//! Compares the result of every packet in every state with a checked-in table.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use weida_mqtt::codec::{
    Ack, Auth, Disconnect, Packet, QoS, ReasonCode, Suback, Subscribe, SubscribeFilters,
    SubscribeOptions, SubscribeProperties, TopicFilter, Unsuback, Unsubscribe, UserProperties,
    Version,
};
use weida_mqtt::state::{AcceptParams, Connection, Event, ServerLimits};

use crate::state::helpers::{connect, id, publish, start_time};

const TABLE: &str = include_str!("../../vectors/connection.matrix");

fn in_state(state: &str, version: Version, now: Instant) -> Connection {
    let mut connection = Connection::new(ServerLimits::default(), now + Duration::from_secs(5));
    if state == "await-connect" {
        return connection;
    }
    connection
        .on_packet(Packet::Connect(Box::new(connect(version))), now)
        .unwrap();
    if state != "authenticating" {
        connection.accept(AcceptParams::default(), now);
    }
    if state == "closing" {
        connection.close(ReasonCode::Success);
    }
    connection
}

fn packets(version: Version) -> Vec<Packet> {
    let ack = || Ack::new(id(1), ReasonCode::Success);
    let filter = || TopicFilter::parse("a").unwrap();
    let options = SubscribeOptions::new(QoS::AtLeastOnce);
    vec![
        Packet::Connect(Box::new(connect(version))),
        Packet::Connack(Box::default()),
        Packet::Publish(publish("a", QoS::AtLeastOnce, Some(1))),
        Packet::PubAck(ack()),
        Packet::PubRec(ack()),
        Packet::PubRel(ack()),
        Packet::PubComp(ack()),
        Packet::Subscribe(Subscribe {
            packet_id: id(1),
            properties: SubscribeProperties::default(),
            filters: SubscribeFilters::from_iter([(filter(), options)]),
        }),
        Packet::Suback(Suback {
            packet_id: id(1),
            properties: ack().properties,
            codes: vec![ReasonCode::Success],
        }),
        Packet::Unsubscribe(Unsubscribe {
            packet_id: id(1),
            user_properties: UserProperties::default(),
            filters: [filter()].into_iter().collect(),
        }),
        Packet::Unsuback(Unsuback {
            packet_id: id(1),
            properties: ack().properties,
            codes: vec![ReasonCode::Success],
        }),
        Packet::Pingreq,
        Packet::Pingresp,
        Packet::Disconnect(Disconnect::default()),
        Packet::Auth(Auth::default()),
    ]
}

fn describe(event: &Event) -> String {
    match event {
        Event::Reply(packet) => format!("reply {}", packet.packet_type()),
        Event::Connect(_) => "connect".into(),
        Event::Publish(_) => "publish".into(),
        Event::Acknowledged { .. } => "acknowledged".into(),
        Event::Subscribe(_) => "subscribe".into(),
        Event::Unsubscribe(_) => "unsubscribe".into(),
        Event::Unmatched { .. } => "unmatched".into(),
        Event::Disconnect(_) => "disconnect".into(),
        Event::Released { .. } => "released".into(),
        Event::Auth(_) => "auth".into(),
        other => format!("{other:?}"),
    }
}

#[test]
fn state_transitions_match_the_table() {
    let now = start_time();
    let mut table = String::new();
    for state in ["await-connect", "authenticating", "connected", "closing"] {
        for packet in packets(Version::V5) {
            let mut connection = in_state(state, Version::V5, now);
            assert_eq!(connection.state(), state);
            let name = packet.packet_type().to_string();
            let result = match connection.on_packet(packet, now) {
                Ok(event) => describe(&event),
                Err(violation) => {
                    format!(
                        "{:#04x} {}",
                        violation.reason_code().code(),
                        violation.rule()
                    )
                }
            };
            let next_state = connection.state();
            writeln!(table, "{state:14} {name:11} -> {next_state:14} {result}").unwrap();
        }
        let far = now + Duration::from_secs(100_000);
        let mut connection = in_state(state, Version::V5, now);
        let due = connection
            .on_timeout(far)
            .map_or("nothing", |violation| violation.rule());
        writeln!(table, "{state:14} {:11} -> {state:14} {due}", "timeout").unwrap();
        let last = connection.close(ReasonCode::NotAuthorized);
        let last = last.map_or_else(
            || "nothing".into(),
            |packet| packet.packet_type().to_string(),
        );
        let next_state = connection.state();
        writeln!(table, "{state:14} {:11} -> {next_state:14} {last}", "close").unwrap();
        let mut connection = in_state(state, Version::V5, now);
        let Packet::Connack(connack) = connection.accept(AcceptParams::default(), now) else {
            panic!()
        };
        let next_state = connection.state();
        let code = connack.reason.code();
        writeln!(
            table,
            "{state:14} {:11} -> {next_state:14} CONNACK {code:#04x}",
            "accept"
        )
        .unwrap();
    }
    assert_eq!(table, TABLE, "the transition table changed:\n{table}");
}
