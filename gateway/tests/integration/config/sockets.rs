//! Tests of the configuration of ZeroMQ sockets and of the routes that use them.

use std::os::unix::fs::PermissionsExt as _;

use weida_engine::AckOn;
use weida_gateway::config::{ConfigInput, load};
use weida_gateway::registry;

use crate::common::config::{codes, load_with};

const KEY: &str = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";

/// Every socket pattern.
const EXAMPLE: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "0.0.0.0:7443"

[[listener]]
name = "zmq-quotes"
protocol = "zmq"
bind = "tcp://0.0.0.0:5556"
pattern = "xpub"
curve = { secret_key_file = "curve.key", allowed_keys_file = "curve.allowed" }

[[listener]]
name = "zmq-jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:5555"
pattern = "pull"
auth = ["anonymous"]

[[listener]]
name = "zmq-rpc"
protocol = "zmq"
bind = "tcp://127.0.0.1:5557"
pattern = "router"
auth = ["anonymous"]

[[broker]]
name = "zmq-feed"
protocol = "zmq"
url = "tcp://feed:6001"
pattern = "sub"
curve = { secret_key_file = "curve.key", server_key = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7" }
zmq = { heartbeat_ivl = "2s" }

[[broker]]
name = "zmq-workers"
protocol = "zmq"
url = ["tcp://127.0.0.1:6002", "tcp://127.0.0.1:6003"]
pattern = "push"

[[broker]]
name = "zmq-service"
protocol = "zmq"
url = "tcp://127.0.0.1:6004"
pattern = "dealer"

[[route]]
name = "ticks-in"
from = { socket = "zmq-feed", topic = ["ticks."], frames = "topic-payload" }
to = { weida = "/market/ticks", pattern = "publish" }
delivery = "at-most-once"

[[route]]
name = "quotes-out"
from = { weida = "weida://hub:7443/quotes", pattern = "subscribe" }
to = { socket = "zmq-quotes", frames = ["{topic}", "{payload}"] }
delivery = "at-most-once"
overflow = "drop-oldest"

[[route]]
name = "zmq-jobs-in"
from = { socket = "zmq-jobs" }
to = { weida = "weida://hub:7443/zmq-jobs", pattern = "push" }
delivery = "at-most-once"

[[route]]
name = "work-out"
from = { weida = "/tasks", pattern = "pull" }
to = { socket = "zmq-workers", frames = "single" }
delivery = "at-most-once"

[[route]]
name = "zmq-ask"
from = { socket = "zmq-rpc" }
to = { weida = "weida://hub:7443/ask", pattern = "request" }
delivery = "at-most-once"
ack_on = "reply"
timeout = "30s"

[[route]]
name = "zmq-serve"
from = { weida = "/zmq-service", pattern = "reply" }
to = { socket = "zmq-service" }
delivery = "at-most-once"
timeout = "30s"

[[acl]]
principals = ["curve-key:*"]
listener = "zmq-quotes"
subscribe = ["eu."]

[[acl]]
principals = ["anonymous"]
listener = "zmq-jobs"
publish = [""]

[[acl]]
principals = ["anonymous"]
listener = "zmq-rpc"
publish = [""]

[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/tasks", "/zmq-service"]
subscribe = ["/market/ticks"]
"##;

#[test]
fn example_with_every_pattern_loads_without_diagnostics() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let file = folder.path().join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        file
    };
    write("curve.key", &format!("{KEY}\n"));
    write("curve.allowed", &format!("# the trading floor\n\n{KEY}\n"));
    let input = ConfigInput {
        file: write("gateway.toml", EXAMPLE),
        allow_overcommit: true,
        adapters: registry::adapters(),
        ..ConfigInput::default()
    };
    let (config, report) =
        load(&input).unwrap_or_else(|report| panic!("{}", report.to_text(false)));
    assert!(report.is_empty(), "{}", report.to_text(false));

    let route = |name: &str| {
        let mut routes = config.routes.iter();
        routes
            .find(|route| route.route.id.as_str() == name)
            .unwrap()
    };
    assert_eq!(route("ticks-in").source.topics.prefixes, ["ticks."]);
    // A job waits for a worker indefinitely.
    assert_eq!(route("work-out").route.timeout, None);
    assert_eq!(route("zmq-serve").route.ack_on, AckOn::Reply);
    assert!(route("zmq-ask").route.is_request);
}

#[test]
fn each_socket_pattern_pairs_with_one_weida_pattern() {
    let sockets = [
        ("sub", "publish"),
        ("xsub", "publish"),
        ("pub", "subscribe"),
        ("xpub", "subscribe"),
        ("pull", "push"),
        ("push", "pull"),
        ("router", "request"),
        ("rep", "request"),
        ("dealer", "reply"),
        ("req", "reply"),
    ];
    let weida = [
        ("publish", "/there", false),
        ("push", "weida://hub:7443/there", false),
        ("request", "weida://hub:7443/there", false),
        ("subscribe", "weida://hub:7443/there", true),
        ("pull", "/there", true),
        ("reply", "/there", true),
    ];
    for (socket, matching_pattern) in sockets {
        for (pattern, address, is_source) in weida {
            let weida = format!("{{ weida = \"{address}\", pattern = \"{pattern}\" }}");
            let (from, to) = if is_source {
                (weida, "{ socket = \"s\" }".to_owned())
            } else {
                ("{ socket = \"s\" }".to_owned(), weida)
            };
            let text = format!(
                r#"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[listener]]
name = "s"
protocol = "zmq"
bind = "tcp://127.0.0.1:5555"
pattern = "{socket}"
auth = ["anonymous"]
[[route]]
name = "r"
from = {from}
to = {to}
delivery = "at-most-once"
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["*"]
subscribe = ["*"]
[[acl]]
principals = ["anonymous"]
listener = "s"
publish = [""]
subscribe = [""]
"#
            );
            let mut found = codes(load_with(&text, &[]));
            found.dedup();
            let expected: &[&str] = if matching_pattern == pattern {
                &[]
            } else {
                &["E048"]
            };
            assert_eq!(found, expected, "{socket} and {pattern}");
        }
    }
}

/// Returns the codes for a route between two sockets, with extra keys in each of the three tables.
fn codes_with(listener: &str, from: &str, route: &str) -> Vec<&'static str> {
    let text = format!(
        "broker = [{{ name = 'feed', url = 'tcp://127.0.0.1:1', pattern = 'sub' }}]
         acl = [{{ principals = ['anonymous'], subscribe = [''] }}]
         [[listener]]
         name = 'out'
         protocol = 'zmq'
         bind = 'tcp://127.0.0.1:5555'
         pattern = 'pub'
         auth = ['anonymous']
         {listener}
         [[route]]
         name = 'ticks'
         from = {{ broker = 'feed' {from} }}
         to = {{ listener = 'out' }}
         {route}"
    );
    codes(load_with(&text, &[]))
}

#[test]
fn wildcard_in_a_prefix_is_a_warning() {
    assert!(codes_with("", ", topic = 'ticks.'", "").is_empty());
    assert_eq!(codes_with("", ", topic = ['ticks.#']", ""), ["W022"]);
}

#[test]
fn route_limit_above_an_explicit_socket_limit_is_reported() {
    let route = "max_message_bytes = '8MiB'";
    assert!(codes_with("", "", route).is_empty());
    assert_eq!(codes_with("max_message_bytes = '1MiB'", "", route).len(), 1);
}

#[test]
fn key_of_another_pattern_or_role_is_rejected() {
    assert_eq!(codes_with("", ", on_error = 'frames'", ""), ["E045"]);
    assert_eq!(codes_with("zmq.routing_id = 'a'", "", ""), ["E045"]);
}
