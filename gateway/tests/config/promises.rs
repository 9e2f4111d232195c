//! What a route may promise, and what it says that it loses.

use crate::{BASE, load_with};

/// The route of [`BASE`] with other ends and promises.
fn with_route(ends: &str, promises: &str) -> String {
    let (head, rest) = BASE.split_once("from = ").expect("the base has one route");
    let (_, grants) = rest
        .split_once("delivery = \"at-most-once\"\n")
        .expect("the route ends with its delivery key");
    format!("{head}{ends}\n{promises}\n{grants}")
}

const PUSH: &str = r#"from = { listen = "mqtt-tls", filter = "plant/#" }
to = { weida = "weida://sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd@hub/in", pattern = "push" }"#;

/// Each end names its place. Only the weida pattern may be derived.
///
#[test]
fn br_2_a_route_states_both_of_its_ends() {
    let whole = with_route(PUSH, "");
    assert!(load_with(&whole, &[]).is_ok());
    let (from, to) = PUSH.split_once('\n').expect("two ends");
    let address = &to[to.find("weida = ").unwrap()..to.find("pattern").unwrap()];
    for missing in [
        "name = \"in\"\n",
        from,
        to,
        "listen = \"mqtt-tls\", ",
        ", filter = \"plant/#\"",
        address,
    ] {
        let less = whole.replacen(missing, "", 1);
        assert_ne!(less, whole, "{missing}");
        assert!(load_with(&less, &[]).is_err(), "without {missing}");
    }
}

/// What a destination cannot give is refused by the check, whatever the source wants: all pairs of pattern and level.
/// What is lost must be written down as `at-most-once`, and holding a message in a task is never `stored`.
#[test]
fn br_3_br_4_no_route_promises_more_than_its_ends_give() {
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
    let dialled = &PUSH[PUSH.find("weida = ").unwrap()..PUSH.find(", pattern").unwrap()];
    let to_mqtt = |from: &str| format!("from = {{ {from} }}\nto = {{ listen = \"mqtt-tls\" }}");
    let once = "at-most-once";
    let least = "at-least-once";
    let rows: [(&str, String, &str, &[&str]); 9] = [
        (
            "publish",
            from_mqtt("weida = \"/x\", pattern = \"publish\""),
            once,
            &["sent"],
        ),
        (
            "publish",
            from_mqtt("weida = \"/x\", pattern = \"publish\""),
            least,
            &[],
        ),
        (
            "push",
            PUSH.to_owned(),
            once,
            &["sent", "receipt", "accepted", "stored", "processed"],
        ),
        (
            "push",
            PUSH.to_owned(),
            least,
            &["receipt", "accepted", "stored", "processed"],
        ),
        (
            "request",
            from_mqtt(&format!("{dialled}, pattern = \"request\"")),
            once,
            &["sent", "receipt", "reply"],
        ),
        (
            "subscribe",
            to_mqtt(&format!("{dialled}, pattern = \"subscribe\"")),
            once,
            &["sent"],
        ),
        (
            "subscribe",
            to_mqtt(&format!("{dialled}, pattern = \"subscribe\"")),
            least,
            &[],
        ),
        (
            "pull",
            to_mqtt("weida = \"/x\", pattern = \"pull\""),
            least,
            &["receipt", "accepted", "stored"],
        ),
        (
            "reply",
            to_mqtt("weida = \"/x\", pattern = \"reply\""),
            once,
            &["reply"],
        ),
    ];
    for (pattern, ends, delivery, given) in rows {
        let can: Vec<&str> = LEVELS
            .into_iter()
            .filter(|level| {
                let promises = format!("delivery = \"{delivery}\"\nack_on = \"{level}\"");
                load_with(&with_route(&ends, &promises), &[]).is_ok()
            })
            .collect();
        assert_eq!(can, given, "{pattern}, {delivery}");
    }
}

/// Status shows what a route loses because it is configured so, and nothing where nothing is lost.
#[test]
fn br_5_a_route_names_what_it_loses() {
    let losses = |promises: &str| -> Vec<String> {
        let (config, _) = load_with(&with_route(PUSH, promises), &[]).unwrap();
        let losses = config.routes[0].route.loss.iter();
        losses.map(|loss| loss.name.to_owned()).collect()
    };
    assert_eq!(losses("ack_on = \"processed\""), [""; 0]);
    assert_eq!(losses(""), [""; 0]);
    assert_eq!(losses("ack_on = \"receipt\""), ["N3"]);
    assert_eq!(
        losses("delivery = \"at-most-once\"\noverflow = \"drop-oldest\""),
        ["at-most-once", "drop-oldest"]
    );
    let (config, _) = load_with(BASE, &[]).unwrap();
    assert_eq!(config.routes[0].route.loss[0].name, "fan-out");
}
