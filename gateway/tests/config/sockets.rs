//! ZeroMQ sockets and the routes that use them. `[zmq 17.2, 17.5] [reconciled 6]`

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use weida_bridge::{AckOn, Pattern};
use weida_gateway::config::valid::{ForeignEnd, FrameLayout, SocketPattern, ZmqAuth};
use weida_gateway::config::{Input, load, needs_restart};

use super::{codes, load_with};

const KEY: &str = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";

/// The tables of the complete example that concern ZeroMQ, with files in the folder.
const EXAMPLE: &str = r##"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "0.0.0.0:7443"

[[listen]]
name = "zmq-quotes"
protocol = "zmq"
bind = "tcp://0.0.0.0:5556"
pattern = "xpub"
curve = { secret_key_file = "curve.key", allowed_keys_file = "curve.allowed" }

[[listen]]
name = "zmq-jobs"
protocol = "zmq"
bind = "tcp://127.0.0.1:5555"
pattern = "pull"
auth = ["anonymous"]

[[listen]]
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
from = { socket = "zmq-feed", prefix = ["ticks."], frames = "topic-payload" }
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

[[grant]]
who = ["curve-key:*"]
listen = "zmq-quotes"
subscribe = ["eu."]

[[grant]]
who = ["anonymous"]
listen = "zmq-jobs"
publish = [""]

[[grant]]
who = ["anonymous"]
listen = "zmq-rpc"
publish = [""]

[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/tasks", "/zmq-service"]
subscribe = ["/market/ticks"]
"##;

/// A socket gets another adapter when its terms, its bounds or its routes change: nothing of it waits for a restart.
#[test]
fn gateway_7_4_a_socket_needs_no_restart() {
    // The weida listener, the socket of the workers, and the route to them.
    let part = |from: &str, to: &str| {
        let [from, to] = [from, to].map(|it| EXAMPLE.find(it).unwrap());
        &EXAMPLE[from..to]
    };
    let weida = part("[gateway]", "[[listen]]\nname = \"zmq-quotes\"");
    let workers = part(
        "[[broker]]\nname = \"zmq-workers\"",
        "[[broker]]\nname = \"zmq-service\"",
    );
    let route = part(
        "[[route]]\nname = \"work-out\"",
        "[[route]]\nname = \"zmq-ask\"",
    );
    let grant = "[[grant]]\nwho = [\"peer:*\"]\npublish = [\"/tasks\"]\n";
    let settings = |workers: &str, rest: &str| {
        let loaded = load_with(&format!("{weida}{workers}{route}{grant}{rest}"), &[]);
        let (config, _) = loaded.unwrap_or_else(|it| panic!("{}", it.to_text(false)));
        config.loaded.settings.clone()
    };
    let old = settings(workers, "");
    let fixed = |workers: &str, rest: &str| {
        let new = settings(workers, rest);
        assert!(!old.changes(&new).is_empty());
        needs_restart(&old, &new, &old.changes(&new)).len()
    };
    let listener = "[[listen]]\nname = \"more\"\nprotocol = \"weida\"\nbind = \"127.0.0.1:7444\"";
    assert_eq!(fixed(workers, "[limits]\nmax_message_bytes = \"2MiB\""), 0);
    assert_eq!(fixed(workers, "[limits]\nmax_topic_bytes = 200"), 0);
    assert_eq!(fixed(workers, listener), 0);
    assert_eq!(fixed(&workers.replace("6003", "6009"), ""), 0);
    assert_eq!(fixed(workers, "[store]\nmin_free_disk = \"1MiB\""), 1);
}

#[test]
fn zmq_17_5_the_complete_example_is_good() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let file = folder.path().join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        file
    };
    write("curve.key", &format!("{KEY}\n"));
    write("curve.allowed", &format!("# the trading floor\n\n{KEY}\n"));
    let input = Input {
        file: write("gateway.toml", EXAMPLE),
        allow_overcommit: true,
        ..Input::default()
    };
    let (config, report) = load(&input).unwrap_or_else(|it| panic!("{}", it.to_text(false)));
    assert!(report.findings().is_empty(), "{}", report.to_text(false));

    let (_, quotes) = config.zmq_listeners().next().unwrap();
    assert_eq!(quotes.socket.pattern, SocketPattern::XPub);
    assert_eq!(quotes.socket.bind, ["tcp://0.0.0.0:5556"]);
    let ZmqAuth::Curve { allowed, .. } = &quotes.auth else {
        panic!("{:?}", quotes.auth);
    };
    assert_eq!(allowed.as_ref().unwrap().len(), 1);
    let feed = config.brokers[0].zmq().unwrap();
    assert_eq!(feed.options.heartbeat_ivl, Duration::from_secs(2));
    assert_eq!(feed.options.security.mechanism(), "CURVE");
    assert_eq!(config.brokers[1].zmq().unwrap().connect.len(), 2);

    let route = |name: &str| {
        let mut routes = config.routes.iter();
        routes.find(|it| it.route.id.as_str() == name).unwrap()
    };
    let end = |name: &str| match route(name)
        .from
        .foreign()
        .or_else(|| route(name).to.foreign())
    {
        Some(ForeignEnd::Zmq(end)) => end,
        other => panic!("{other:?}"),
    };
    assert_eq!(end("ticks-in").prefixes, [b"ticks."]);
    assert_eq!(end("ticks-in").frames, FrameLayout::TopicPayload);
    assert!(matches!(end("quotes-out").frames, FrameLayout::Parts(_)));
    assert_eq!(end("zmq-jobs-in").frames, FrameLayout::Single);
    // Work waits for workers as long as it takes.
    assert_eq!(route("work-out").route.timeout, None);
    assert_eq!(route("zmq-serve").route.ack_on, AckOn::Reply);
    assert_eq!(route("zmq-ask").pattern, Pattern::Request);
}

/// Of the sixty ways to join a socket and a weida end, ten are legal. `[zmq 17.2] [weida BR-8]`
#[test]
fn zmq_17_2_a_side_that_drops_never_meets_one_that_waits() {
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
    for (socket, joins) in sockets {
        for (pattern, place, is_source) in weida {
            let weida = format!("{{ weida = \"{place}\", pattern = \"{pattern}\" }}");
            let (from, to) = match is_source {
                true => (weida, "{ socket = \"s\" }".to_owned()),
                false => ("{ socket = \"s\" }".to_owned(), weida),
            };
            let text = format!(
                r#"
[gateway]
data_dir = "data"
[identity]
trust = ["sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd"]
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:7443"
[[listen]]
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
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["*"]
subscribe = ["*"]
[[grant]]
who = ["anonymous"]
listen = "s"
publish = [""]
subscribe = [""]
"#
            );
            let found = codes(load_with(&text, &[]));
            let wanted: &[&str] = match joins == pattern {
                true => &[],
                false => &["E048"],
            };
            assert_eq!(found, wanted, "{socket} and {pattern}");
        }
    }
}

#[test]
fn sockets_that_can_fill_a_peer_use_tcp_keepalive_instead_of_heartbeats() {
    for (pattern, seconds) in [("pub", 0), ("push", 0), ("sub", 10), ("dealer", 10)] {
        let text = format!(
            "broker = [{{ name = 'z', protocol = 'zmq', url = 'tcp://127.0.0.1:1', pattern = '{pattern}' }}]
             [gateway]\ndata_dir = 'data'"
        );
        let (config, _) = load_with(&text, &[]).unwrap();
        let options = &config.brokers[0].zmq().unwrap().options;
        assert_eq!(
            options.heartbeat_ivl,
            Duration::from_secs(seconds),
            "{pattern}"
        );
        assert_eq!(options.keepalive.enabled, Some(true));
    }
}
