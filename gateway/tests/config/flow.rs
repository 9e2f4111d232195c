//! Order, pace, tenants and names of routes. `[gateway.md 2.2, 2.4, 9, 11]`

use weida_gateway::config::valid::{ListenKind, Ordering};

use super::{codes, load_with};

const BASE: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listen]]
name = "a"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
tenant = "plant"
[[listen]]
name = "b"
protocol = "mqtt"
bind = "127.0.0.1:1884"
auth = ["anonymous"]
tenant = "office"
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"##;

fn pushed(rest: &str) -> String {
    format!(
        r##"{BASE}
[[route]]
name = "r"
from = {{ listen = "a", filter = "plant/+/#" }}
to = {{ weida = "weida://hub:7443/in", pattern = "push", topic = "{{tenant}}.{{rest}}" }}
{rest}
"##
    )
}

/// The key is read from the name of the source.
#[test]
fn gateway_2_2_a_key_is_read_before_the_name_changes() {
    let (config, _) = load_with(&pushed("ordering = \"per-key\"\nkey = \"{1}\""), &[]).unwrap();
    let route = &config.routes[0];
    assert_eq!(route.flow.ordering, Ordering::PerKey);
    assert_eq!(route.route.topic.as_str(), "plant.{rest}");
    assert_eq!(route.route.filter, "plant/+/#");
    for (rest, code) in [
        ("ordering = \"total\"\nkey = \"{1}\"", "E031"),
        ("ordering = \"per-key\"\nkey = \"{2}\"", "E036"),
        ("ordering = \"per-key\"\nkey = \"{user}\"", "E036"),
    ] {
        assert_eq!(codes(load_with(&pushed(rest), &[])), [code], "{rest}");
    }
}

/// A route belongs to the tenant of its listener, and joins two of them only when it says so.
#[test]
fn gateway_11_a_route_joins_no_two_tenants_unasked() {
    let (config, _) = load_with(&pushed(""), &[]).unwrap();
    assert_eq!(config.routes[0].route.tenant.as_deref(), Some("plant"));
    assert_eq!(
        codes(load_with(&pushed("tenant = \"office\""), &[])),
        ["E049"]
    );
    let joined = |rest: &str| {
        let route = "[[route]]\nname = \"r\"\nfrom = { listen = \"a\", filter = \"x/#\" }\nto = { listen = \"b\" }\n";
        codes(load_with(&format!("{BASE}{route}{rest}"), &[]))
    };
    assert_eq!(joined(""), ["E049"]);
    assert_eq!(joined("cross_tenant = true"), [""; 0]);
}

/// Dead letters belong to whom their route belongs to, and reach nobody else unasked.
#[test]
fn gateway_11_dead_letters_stay_with_their_tenant() {
    let dead = |listen: &str| {
        pushed(&format!(
            "dead_letter = {{ to = {{ listen = \"{listen}\", topic = \"dead/{{topic}}\" }} }}"
        ))
    };
    let (config, _) = load_with(&dead("a"), &[]).unwrap();
    let tenants: Vec<_> = config
        .routes
        .iter()
        .map(|it| it.route.tenant.as_deref())
        .collect();
    assert_eq!(tenants, [Some("plant"); 2]);
    assert_eq!(codes(load_with(&dead("b"), &[])), ["E049"]);
}

/// Sessions of a tenant: defaults are lowered to fit, what was spelled out is refused. `[reconciled R2]`
#[test]
fn gateway_11_a_tenant_has_its_sessions() {
    let with = |most: usize, listener: &str| {
        let text = BASE.replace(
            "tenant = \"plant\"\n",
            &format!("tenant = \"plant\"\n{listener}"),
        );
        format!(
            "{text}[[tenant]]\nname = \"plant\"\nmax_sessions = {most}\n[[tenant]]\nname = \"office\"\n"
        )
    };
    let (config, _) = load_with(&with(50, ""), &[]).unwrap();
    let sessions: Vec<_> = config
        .mqtt_listeners()
        .map(|(_, it)| it.max_sessions)
        .collect();
    assert_eq!(sessions[0], 50);
    assert!(sessions[1] > 50);
    assert!(matches!(config.listen[0].kind, ListenKind::Mqtt(_)));
    assert_eq!(
        codes(load_with(&with(50, "max_sessions = 60\n"), &[])),
        ["E041"]
    );
    let unknown = with(50, "").replace("name = \"office\"\n", "name = \"offices\"\n");
    assert_eq!(codes(load_with(&unknown, &[])), ["E030"]);
}

/// `names` speaks of the one MQTT end that a route has.
#[test]
fn gateway_2_4_names_need_one_mqtt_end() {
    let names = "names = \"nats-server\"";
    assert_eq!(codes(load_with(&pushed(names), &[])), [""; 0]);
    let both = format!(
        "{BASE}[[route]]\nname = \"r\"\nfrom = {{ listen = \"a\", filter = \"x/#\" }}\nto = {{ listen = \"b\" }}\ncross_tenant = true\n{names}\n"
    );
    assert_eq!(codes(load_with(&both, &[])), ["E031"]);
}

/// Bounds of memory are sizes or shares, in their order.
#[test]
fn gateway_9_bounds_of_memory() {
    let with = |limits: &str| load_with(&format!("{BASE}[limits]\n{limits}\n"), &[]);
    let (config, _) = with("memory_high = \"100MiB\"\nmemory_max = \"1GiB\"").unwrap();
    let memory = config.limits.memory.unwrap();
    assert_eq!((memory.high, memory.max), (100 << 20, 1 << 30));
    assert!(with("memory_high = \"50%\"").is_ok());
    for (limits, code) in [
        ("memory_high = \"2GiB\"\nmemory_max = \"1GiB\"", "E041"),
        ("memory_high = \"120%\"", "E007"),
        ("memory_max = \"much\"", "E007"),
    ] {
        assert_eq!(codes(with(limits)), [code], "{limits}");
    }
}
