//! Tests of the guarantees that a route can be configured with, and of the ways of losing messages
//! that it reports.

use crate::common::config::{BASE, load_with};

/// Returns [`BASE`] with its route's `from` and `to` replaced by `ends`, and its `delivery`
/// replaced by `guarantees`.
fn with_route(ends: &str, guarantees: &str) -> String {
    let (head, rest) = BASE.split_once("from = ").expect("the base has one route");
    let (_, acl) = rest
        .split_once("delivery = \"at-most-once\"\n")
        .expect("the route ends with its delivery key");
    format!("{head}{ends}\n{guarantees}\n{acl}")
}

const PUSH: &str = r#"from = { listener = "mqtt-tls", topic = "plant/#" }
to = { weida = "weida://sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd@hub/in", pattern = "push" }"#;

/// Both `from` and `to` must name their listener, broker or address. Only the weida `pattern` can
/// be omitted.
#[test]
fn route_requires_both_ends() {
    let whole = with_route(PUSH, "");
    assert!(load_with(&whole, &[]).is_ok());
    let (from, to) = PUSH.split_once('\n').expect("two ends");
    let address = &to[to.find("weida = ").unwrap()..to.find("pattern").unwrap()];
    for missing in [
        "name = \"in\"\n",
        from,
        to,
        "listener = \"mqtt-tls\", ",
        ", topic = \"plant/#\"",
        address,
    ] {
        let incomplete = whole.replacen(missing, "", 1);
        assert_ne!(incomplete, whole, "{missing}");
        assert!(load_with(&incomplete, &[]).is_err(), "without {missing}");
    }
}

/// Tries every `ack_on` level with every weida pattern. A route that can lose messages must be
/// configured as `at-most-once`, and a message held in memory never counts as `stored`.
#[test]
fn unsupported_ack_levels_are_rejected() {
    const LEVELS: [&str; 6] = [
        "sent",
        "receipt",
        "accepted",
        "stored",
        "processed",
        "reply",
    ];
    let from_mqtt = |to: &str| {
        let from = PUSH.split_once('\n').expect("two ends").0;
        format!("{from}\nto = {{ {to} }}")
    };
    let remote = &PUSH[PUSH.find("weida = ").unwrap()..PUSH.find(", pattern").unwrap()];
    let to_mqtt = |from: &str| format!("from = {{ {from} }}\nto = {{ listener = \"mqtt-tls\" }}");
    let at_most_once = "at-most-once";
    let at_least_once = "at-least-once";
    let rows: [(&str, String, &str, &[&str]); 9] = [
        (
            "publish",
            from_mqtt("weida = \"/x\", pattern = \"publish\""),
            at_most_once,
            &["sent"],
        ),
        (
            "publish",
            from_mqtt("weida = \"/x\", pattern = \"publish\""),
            at_least_once,
            &[],
        ),
        (
            "push",
            PUSH.to_owned(),
            at_most_once,
            &["sent", "receipt", "accepted", "stored", "processed"],
        ),
        (
            "push",
            PUSH.to_owned(),
            at_least_once,
            &["receipt", "accepted", "stored", "processed"],
        ),
        (
            "request",
            from_mqtt(&format!("{remote}, pattern = \"request\"")),
            at_most_once,
            &["sent", "receipt", "reply"],
        ),
        (
            "subscribe",
            to_mqtt(&format!("{remote}, pattern = \"subscribe\"")),
            at_most_once,
            &["sent"],
        ),
        (
            "subscribe",
            to_mqtt(&format!("{remote}, pattern = \"subscribe\"")),
            at_least_once,
            &["receipt", "accepted", "stored"],
        ),
        (
            "pull",
            to_mqtt("weida = \"/x\", pattern = \"pull\""),
            at_least_once,
            &["receipt", "accepted", "stored"],
        ),
        (
            "reply",
            to_mqtt("weida = \"/x\", pattern = \"reply\""),
            at_most_once,
            &["reply"],
        ),
    ];
    for (pattern, ends, delivery, expected) in rows {
        let accepted: Vec<&str> = LEVELS
            .into_iter()
            .filter(|level| {
                let guarantees = format!("delivery = \"{delivery}\"\nack_on = \"{level}\"");
                load_with(&with_route(&ends, &guarantees), &[]).is_ok()
            })
            .collect();
        assert_eq!(accepted, expected, "{pattern}, {delivery}");
    }
}

#[test]
fn route_reports_the_losses_of_its_configuration() {
    let losses = |guarantees: &str| -> Vec<String> {
        let (config, _) = load_with(&with_route(PUSH, guarantees), &[]).unwrap();
        let losses = config.routes[0].route.losses.iter();
        losses.map(|loss| loss.name.to_owned()).collect()
    };
    assert_eq!(losses("ack_on = \"processed\""), [""; 0]);
    assert_eq!(losses(""), [""; 0]);
    assert_eq!(losses("ack_on = \"receipt\""), ["receipt"]);
    assert_eq!(
        losses("delivery = \"at-most-once\"\noverflow = \"drop-oldest\""),
        ["at-most-once", "drop-oldest"]
    );
    let (config, _) = load_with(BASE, &[]).unwrap();
    assert_eq!(config.routes[0].route.losses[0].name, "fan-out");
}
