//! Tests that the threads that evaluate expressions have enough stack.

use serde_json::Value;

use crate::common::running::{BlockingGateway, MQTT};

#[test]
fn expression_at_the_nesting_limit_does_not_overflow_the_stack() {
    let calls = ".map(v,v)".repeat(60);
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}[[route]]
        name = 'deep'
        from = {{ listener = 'mqtt', topic = 'in' }}
        to = {{ listener = 'mqtt', topic = 'out' }}
        transform = 'json{calls}'"
    ));
    // The command evaluates the first one itself, and the admin server the second.
    for command in ["routes test", "routes test --running"] {
        let printed = gateway.stdout_of(&format!("{command} --json deep -t in -m [1]"));
        let result: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(result["payload"], "[1]", "{command}: {result}");
    }

    let mut client = gateway.client("client");
    client.send(0x82, b"\0\x01\0\0\x03out\0");
    client.receive(0x90);
    client.send(0x30, b"\0\x02in\0[1]");
    assert!(client.receive(0x30).ends_with(b"[1]"));
}
