//! Tests of the topics that nothing takes, and of the hint for a route that has matched nothing.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

fn route(name: &str, from: &str) -> String {
    format!(
        "[[route]]\nname = '{name}'\nfrom = {{ {from} }}\n\
         to = {{ listener = 'mqtt', topic = 'out/{name}' }}\n"
    )
}

/// Publishes `1` with QoS 0.
fn publish(stream: &mut MqttStream, topic: &str) {
    let length = [0, topic.len() as u8];
    stream.send(0x30, &[&length, topic.as_bytes(), b"\x001"].concat());
}

fn hint(gateway: &BlockingGateway, route: &str) -> Value {
    gateway.get(&format!("routes/{route}"))["unmatched"].take()
}

/// Repeats `send` until the route suggests a topic, and returns the suggestions.
fn similar_after(gateway: &BlockingGateway, route: &str, mut send: impl FnMut()) -> Value {
    wait_until(|| {
        send();
        hint(gateway, route)["similar_topics"][0].is_string()
    });
    hint(gateway, route)["similar_topics"].take()
}

#[test]
fn misspelled_filter_at_a_listener_shows_similar_topics_until_it_matches() {
    let other = "[[listener]]\nname = 'other'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\n\
                 auth = ['anonymous']\nmqtt.group = 'other'\n";
    let routes = route("r", "listener = 'mqtt', topic = 'plnat/#'")
        + &route("elsewhere", "listener = 'other', topic = 'plants/#'");
    let gateway = BlockingGateway::run(&format!("{MQTT}{other}{routes}"));
    let mut client = gateway.client("a");
    let similar = similar_after(&gateway, "r", || {
        publish(&mut client, "orders/7");
        publish(&mut client, "plant/7/temp");
    });
    assert_eq!(similar, json!(["plant/7/temp"]));
    assert_eq!(hint(&gateway, "elsewhere"), Value::Null);
    let expected = "route r has matched nothing yet: no message has arrived for `plnat/#`; \
                    similar topics seen: `plant/7/temp`";
    assert!(gateway.stdout_of("status").contains(expected));
    assert_eq!(gateway.wait_for_log("RTE021")["route"], "r");
    assert_eq!(gateway.metric("plant/7"), 0.0);

    gateway.reload_with("plnat/#", "plant/#");
    publish(&mut client, "plant/7/temp");
    wait_until(|| hint(&gateway, "r").is_null());
    let log = gateway.log();
    let is_about_r = |line: &&Value| line["code"] == "RTE021" && line["route"] == "r";
    assert_eq!(log.iter().filter(is_about_r).count(), 1);

    // The route keeps its counters, but they say nothing about its new filter.
    gateway.reload_with("'plant/#'", "'plant/+'");
    let similar = similar_after(&gateway, "r", || publish(&mut client, "plant/7/temp"));
    assert_eq!(similar, json!(["plant/7/temp"]));

    gateway.reload_with("'plant/+' }", "'plant/#' }\nwhen = 'json > 1'");
    publish(&mut client, "plant/7/temp");
    wait_until(|| hint(&gateway, "r").to_string().contains("check `when`"));
}

#[test]
fn topic_that_nothing_takes_is_named_and_a_quiet_route_gets_no_hint() {
    let writer = "[[route]]\nname = 'in'\nfrom = { listener = 'mqtt', topic = 'hall/#' }\n\
                  to.weida = '/hall'\n";
    let routes = route("batches", "listener = 'mqtt', topic = 'plant/+/batch'")
        + &route("quiet", "listener = 'mqtt', topic = 'plant/+/patch'")
        + &route("reader", "weida = '/hall', topic = 'hall.*.batch'");
    let gateway = BlockingGateway::run(&format!("{MQTT}{writer}{routes}"));
    let mut client = gateway.client("a");
    client.send(0x82, b"\0\x01\0\0\x04chat\0");
    client.receive(0x90);
    for topic in [
        "plant/1/batch",
        "hall/1/batch",
        "chat",
        "office/3",
        "hall/3/Batch",
    ] {
        publish(&mut client, topic);
    }
    let named = |entries: &[Value]| {
        let text = |entry: &Value| format!("{} {}", entry["at"], entry["topic"]);
        let mut named = Vec::from_iter(entries.iter().map(text));
        named.sort();
        named.join(", ").replace(['"', '\\'], "")
    };
    let expected = "/hall hall/3/Batch, mqtt office/3";
    wait_until(|| {
        named(
            gateway.get("status")["unmatched_topics"]
                .as_array()
                .unwrap(),
        ) == expected
    });
    wait_until(|| {
        let mut log = gateway.log();
        log.retain(|line| line["code"] == "RTE027");
        named(&log) == expected
    });
    let status = gateway.stdout_of("status");
    assert!(
        status.contains("at mqtt, no route or subscriber took `office/3`"),
        "{status}"
    );
    assert!(!status.contains("has matched nothing"), "{status}");
}

#[test]
fn path_that_an_http_listener_rejects_is_a_similar_topic() {
    let http = MQTT
        .replace("\"mqtt\"", "\"http\"")
        .replace("subscribe = [\"#\"]", "");
    let route = route("r", "listener = 'http', topic = 'hoks/#'");
    let gateway = BlockingGateway::run(&format!("{http}{MQTT}{route}"));
    let similar = similar_after(&gateway, "r", || {
        let mut stream = TcpStream::connect(gateway.address()).unwrap();
        let request = "POST /hooks/git HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_exact(&mut [0; 12]).unwrap();
    });
    assert_eq!(similar, json!(["/hooks/git"]));
}

#[test]
fn route_that_has_matched_gets_no_hint_after_other_edits() {
    let from = "listener = 'mqtt', topic = 'a/#'";
    let one = route("one", from);
    let two = route("two", from);
    let silent = route("silent", "listener = 'mqtt', topic = 'plnat/#'");
    let routes = format!("{one}when = 'json > 0'\n{silent}{two}when = 'json < 5'\n");
    let gateway = BlockingGateway::run(&format!("{MQTT}{routes}"));
    let mut client = gateway.client("a");
    // Without a subscriber, the message would count as filtered.
    client.send(0x82, b"\0\x01\0\0\x05out/#\0");
    client.receive(0x90);
    publish(&mut client, "a/1");
    for route in ["routes/one", "routes/two"] {
        wait_until(|| gateway.get(route)["delivered"] == 1);
    }

    let edited = routes.replace("> 0", ">= 1");
    let swapped = edited.replace("'one'", "'_'").replace("'two'", "'one'");
    let swapped = swapped.replace("'_'", "'two'");
    for (round, (old, new)) in [(&routes, &edited), (&edited, &swapped)].iter().enumerate() {
        gateway.reload_with(old, new);
        // A new suggestion shows that the routes were sampled after the reload.
        let topic = format!("plant{round}/1");
        wait_until(|| {
            publish(&mut client, &topic);
            hint(&gateway, "silent").to_string().contains(&topic)
        });
        assert_eq!(hint(&gateway, "one"), Value::Null);
        assert_eq!(hint(&gateway, "two"), Value::Null);
    }
}
