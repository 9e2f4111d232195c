//! Tests that a publisher cannot make a route publish to the system or reply topics of an MQTT
//! broker.

use std::net::TcpListener;

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

#[test]
fn only_a_route_that_names_a_reserved_namespace_publishes_there() {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}
        [[route]]
        name = 'up'
        overflow = 'block'
        from = {{ listener = 'mqtt', topic = 'up/#' }}
        to = {{ broker = 'b', topic = '{{rest}}' }}
        [[route]]
        name = 'cloud'
        from = {{ listener = 'mqtt', topic = 'cloud/#' }}
        to = {{ broker = 'b', topic = '$aws/{{rest}}' }}
        [[broker]]
        name = 'b'
        protocol = 'mqtt'
        url = 'mqtt://{address}'
        mqtt = {{ version = '5' }}"
    ));
    let mut broker = MqttStream::new(socket.accept().unwrap().0);
    broker.receive(0x10);
    broker.send(0x20, &[0, 0, 0]);
    let mut client = gateway.client("a");
    let encoded = |topic: &str| [&[0, topic.len() as u8], topic.as_bytes()].concat();
    for (topic, at_broker) in [
        ("up/$CONTROL/dynamic-security/v1", None),
        ("up/$aws/things/x", None),
        ("up/weida-reply/x/0/y", None),
        ("up/data/$state", Some("data/$state")),
        ("cloud/things/x", Some("$aws/things/x")),
    ] {
        client.send(0x32, &[&encoded(topic)[..], b"\0\x01\0x"].concat());
        if let Some(expected) = at_broker {
            let publish = broker.receive(0x32);
            let rest = publish.strip_prefix(&encoded(expected)[..]).unwrap();
            broker.send(0x40, &rest[..2]);
        }
        client.receive(0x40);
    }

    let dead_letters = gateway.stdout_of("routes dead list up");
    assert_eq!(
        dead_letters.matches(" bad_name ").count(),
        3,
        "{dead_letters}"
    );
    wait_until(|| {
        let mut lines = gateway.log().into_iter();
        lines.any(|line| line.to_string().contains(r#"reserved space \"$CONTROL\""#))
    });
    let mut dry_run = gateway.command("routes test up --topic up/$SYS/x");
    let printed = String::from_utf8(dry_run.output().unwrap().stdout).unwrap();
    assert!(printed.contains("reserved space"), "{printed}");
}
