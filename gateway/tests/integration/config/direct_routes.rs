//! Tests of direct routes, where neither the source nor the destination is weida: which pairs are
//! valid, and what they guarantee.

use weida_engine::engine::Overflow;
use weida_engine::{AckOn, DeliveryClass};

use crate::common::config::{codes, load_with};

const ENDS: &str = r##"
[gateway]
data_dir = "data"
[[listener]]
name = "clients"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[broker]]
name = "mosquitto"
protocol = "mqtt"
url = "mqtt://localhost"
mqtt = { version = "5" }
[[broker]]
name = "old"
protocol = "mqtt"
url = "mqtt://localhost:1884"
mqtt = { version = "3.1.1" }
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"##;

const SOCKETS: [&str; 7] = ["sub", "pull", "router", "pub", "push", "dealer", "xpub"];

fn config_with_route(route: &str) -> String {
    let mut text = ENDS.to_owned();
    for (index, pattern) in SOCKETS.iter().enumerate() {
        text += &format!(
            "[[broker]]\nname = \"{pattern}\"\nprotocol = \"zmq\"\nurl = \"tcp://localhost:{}\"\n\
             pattern = \"{pattern}\"\n",
            6000 + index
        );
    }
    format!("{text}[[route]]\nname = \"r\"\n{route}\n")
}

fn end_table(name: &str, is_source: bool) -> String {
    match (name, is_source) {
        ("clients", true) => "{ listener = \"clients\", topic = \"a/#\" }".to_owned(),
        ("clients", false) => "{ listener = \"clients\", topic = \"b/{topic}\" }".to_owned(),
        ("mosquitto", true) => "{ broker = \"mosquitto\", topic = \"a/#\" }".to_owned(),
        ("mosquitto", false) => "{ broker = \"mosquitto\", topic = \"b/{topic}\" }".to_owned(),
        _ => format!("{{ socket = \"{name}\" }}"),
    }
}

#[test]
fn every_source_and_destination_pair_is_a_route_or_an_error() {
    let all = ["clients", "mosquitto"].into_iter().chain(SOCKETS);
    let mut valid_routes = 0;
    let mut request_routes = 0;
    for from in all.clone() {
        for to in all.clone() {
            let text = config_with_route(&format!(
                "from = {}\nto = {}\ndelivery = \"at-most-once\"\noverflow = \"drop-newest\"",
                end_table(from, true),
                end_table(to, false)
            ));
            let is_mqtt = |name| matches!(name, "clients" | "mosquitto");
            let is_duplex = |name| matches!(name, "router" | "dealer");
            let can_be_source = is_mqtt(from) || matches!(from, "sub" | "pull" | "router");
            let can_be_sink = is_mqtt(to) || !matches!(to, "sub" | "pull" | "router");
            let is_compatible = match (from, to) {
                ("router", to) => is_mqtt(to),
                (from, "dealer") => is_mqtt(from),
                _ => true,
            };
            let loaded = load_with(&text, &[]);
            assert_eq!(
                loaded.is_ok(),
                is_duplex(from) && is_duplex(to) || can_be_source && can_be_sink && is_compatible,
                "{from} to {to}: {:?}",
                loaded.map(drop).map_err(|report| report.to_text(false))
            );
            if let Ok((config, _)) = load_with(&text, &[]) {
                let route = &config.routes[0];
                valid_routes += 1;
                if route.route.is_request {
                    request_routes += 1;
                }
            }
        }
    }
    assert_eq!((valid_routes, request_routes), (28, 4));
}

#[test]
fn route_between_duplex_sockets_gets_its_opposite_direction() {
    let routes = |more: &str| {
        let forward = "from = { socket = 'router' }\nto = { socket = 'dealer' }";
        let text = config_with_route(&format!("{forward}\n{more}"));
        let (config, _) = load_with(&text, &[]).unwrap();
        let describe = |route: &weida_engine::Route| (route.id.to_string(), route.is_request);
        Vec::from_iter(config.routes.iter().map(|route| describe(&route.route)))
    };
    let other = |from: &str, to: &str| {
        let [from, to] = [end_table(from, true), end_table(to, false)];
        routes(&format!(
            "[[route]]\nname = 'other'\nfrom = {from}\nto = {to}"
        ))
    };
    let expected = |second: &str, is_request| {
        [
            ("r".to_owned(), is_request),
            (second.to_owned(), is_request),
        ]
    };
    assert_eq!(routes(""), expected("r.return", false));
    assert_eq!(other("dealer", "router"), expected("other", false));
    assert_eq!(other("clients", "dealer"), expected("other", true));
}

#[test]
fn duplex_socket_and_weida_end_without_pattern_get_their_opposite_direction() {
    let load = |route: &str, subscribe: &str| {
        let weida = format!(
            "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:7443'\n\
             [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\nsubscribe = [{subscribe}]"
        );
        let (config, warnings) =
            load_with(&config_with_route(&format!("{route}\n{weida}")), &[]).unwrap();
        let added = config.routes.get(1).map(|route| {
            let address = route.source.address.as_ref();
            address.or(route.sink.address.as_ref()).unwrap().clone()
        });
        (
            added,
            warnings.to_text(false).contains("no ACL rule allows"),
        )
    };
    let serve = "from = { weida = '/p' }\nto = { socket = 'dealer' }";
    let path = Some("/p.return".to_owned());
    assert_eq!(load(serve, "'/p.return'"), (path.clone(), false));
    assert_eq!(load(serve, "'/p'"), (path, true));
    let reply = serve.replace("'/p'", "'/p', pattern = 'reply'");
    assert_eq!(load(&reply, ""), (None, false));

    let url = format!("weida://sha256:{}@hub:7443/p", "ab".repeat(32));
    let dial = format!("from = {{ socket = 'router' }}\nto = {{ weida = '{url}' }}");
    assert_eq!(load(&dial, ""), (Some(format!("{url}.return")), false));
}

#[test]
fn at_least_once_needs_support_from_the_destination() {
    for (from, to, is_valid) in [
        ("mosquitto", "clients", true),
        ("clients", "mosquitto", true),
        ("clients", "push", false),
        ("pull", "mosquitto", true),
    ] {
        let text = config_with_route(&format!(
            "from = {}\nto = {}\ndelivery = \"at-least-once\"",
            end_table(from, true),
            end_table(to, false)
        ));
        match load_with(&text, &[]) {
            Ok((config, _)) => {
                let route = &config.routes[0].route;
                assert!(is_valid, "{from} to {to}");
                assert_eq!(
                    (route.delivery(), route.ack_on),
                    (DeliveryClass::AtLeastOnce, AckOn::Receipt)
                );
            }
            Err(report) => {
                assert!(!is_valid, "{}", report.to_text(false));
                assert_eq!(codes(Err(report)), ["E038"], "{from} to {to}");
            }
        }
    }
    let unsupported_ack_level = config_with_route(&format!(
        "from = {}\nto = {}\nack_on = \"accepted\"",
        end_table("clients", true),
        end_table("mosquitto", false)
    ));
    assert_eq!(codes(load_with(&unsupported_ack_level, &[])), ["E037"]);
}

#[test]
fn route_from_a_sub_socket_drops_instead_of_blocking() {
    let route = |rest: &str| {
        let ends = (end_table("sub", true), end_table("mosquitto", false));
        config_with_route(&format!(
            "from = {}\nto = {}\ndelivery = \"at-most-once\"\n{rest}",
            ends.0, ends.1
        ))
    };
    let (config, _) = load_with(&route(""), &[]).unwrap();
    assert_eq!(config.routes[0].settings.overflow, Overflow::DropNewest);
    let blocks = route("overflow = \"block\"");
    assert_eq!(codes(load_with(&blocks, &[])), ["E040"]);
    assert_eq!(
        codes(load_with(&route("overflow = \"drop-oldest\""), &[])),
        [""; 0]
    );
}

/// The markers used for loop detection survive a round trip through brokers of both MQTT versions,
/// so a two-way bridge is allowed.
#[test]
fn two_way_mqtt_bridge_is_not_a_cycle() {
    let two_way_codes = |broker: &str, names: &str| {
        let route = format!(
            r##"from = {{ broker = "{broker}", topic = "x/#" }}
to = {{ listener = "clients" }}
[[route]]
name = "back"
from = {{ listener = "clients", topic = "{names}/#" }}
to = {{ broker = "{broker}" }}"##
        );
        codes(load_with(&config_with_route(&route), &[]))
    };
    assert_eq!(two_way_codes("mosquitto", "x"), [""; 0]);
    assert_eq!(two_way_codes("old", "x"), [""; 0]);
    assert_eq!(two_way_codes("old", "y"), [""; 0]);
}

#[test]
fn one_typo_is_one_error() {
    let text = crate::common::config::BASE.replacen("bind = ", "bnd = ", 1);
    let (text, _acl_of_that_listener) = text.rsplit_once("[[acl]]").unwrap();
    let report = load_with(text, &[]).expect_err("the listener has no address");
    assert_eq!(report.error_count(), 1, "{}", report.to_text(false));
    assert_eq!(report.entries()[0].help, "did you mean `bind`?");
}

#[test]
fn bridge_between_two_brokers_needs_no_listener() {
    let broker = |name: &str| {
        format!("[[broker]]\nname = \"{name}\"\nprotocol = \"mqtt\"\nurl = \"mqtt://localhost\"\n")
    };
    let gateway = "[gateway]\ndata_dir = \"data\"\n";
    let route = "[[route]]\nname = \"r\"\nfrom = { broker = \"near\", topic = \"a/#\" }\n\
        to = { broker = \"far\", topic = \"b/{rest}\" }\n";
    let text = format!("{gateway}{}{}{route}", broker("near"), broker("far"));
    let config = load_with(&text, &[]).expect("the configuration is valid").0;
    assert!(config.listeners().next().is_none());
    assert_eq!(codes(load_with(gateway, &[])), ["E009"]);
}
