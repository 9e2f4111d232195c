//! The configuration that a quickstart writes: complete, commented, and spelling out what it allows.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;

/// Where it listens.
#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses {
    pub(super) mqtt: SocketAddr,
    pub(super) weida: SocketAddr,
    pub(super) admin: SocketAddr,
    /// With listeners and routes for the other protocols that the demo speaks.
    pub(super) demo: bool,
    /// With a route to this server.
    pub(super) nats: Option<SocketAddr>,
}

/// Writes the file unless one is there; says whether it did.
pub(super) fn write_new(path: &Path, addresses: &Addresses) -> std::io::Result<bool> {
    let mut file = match std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
    {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Ok(false),
        Err(error) => return Err(error),
    };
    file.write_all(text(addresses).as_bytes())?;
    file.sync_all()?;
    Ok(true)
}

/// The system chooses the ports: nobody's RabbitMQ is in the way.
const DEMO_LISTENERS: &str = r##"
[[listen]]
name = "amqp"
protocol = "amqp10"                # AMQP 1.0
bind = "127.0.0.1:0"               # a free port at each start; `weida-gateway --config THIS_FILE status` says which
auth = ["anonymous"]
max_sessions = 16

[[listen]]
name = "zmq"
protocol = "zmq"                   # a ZeroMQ publisher
bind = "tcp://127.0.0.1:0"
pattern = "pub"
auth = ["anonymous"]
max_sessions = 16
"##;

const DEMO_ROUTES: &str = r##"
[[route]]                          # AMQP clients that receive from /jobs share these: each goes to one of them, and waits until one is there
name = "mqtt-to-amqp"
from = { listen = "mqtt", filter = "jobs/#" }
to = { listen = "amqp", address = "/jobs" }
delivery = "at-most-once"

[[route]]                          # what they send to /to-mqtt with subject cmd.7.open is published as cmd/7/open
name = "amqp-to-mqtt"
from = { listen = "amqp", address = "/to-mqtt" }
to = { listen = "mqtt", topic = "{topic}", qos = 1 }
delivery = "at-most-once"

[[route]]                          # ZeroMQ subscribers hear everything: a frame with the topic, one with the payload
name = "mqtt-to-zmq"
from = { listen = "mqtt", filter = "#" }
to = { socket = "zmq" }
delivery = "at-most-once"
"##;

const DEMO_GRANTS: &str = r##"
[[grant]]
who = ["anonymous"]
listen = "amqp"
publish = ["/to-mqtt"]
subscribe = ["/jobs"]

[[grant]]
who = ["anonymous"]
listen = "zmq"
subscribe = [""]
"##;

fn to_nats(server: SocketAddr) -> String {
    format!(
        r#"
[[broker]]                         # it stays as it is: the gateway is one more client of it
name = "nats"
protocol = "nats"
url = "nats://{server}"

[[route]]                          # topic demo/from-mqtt is the subject demo.from-mqtt there
name = "mqtt-to-nats"
from = {{ listen = "mqtt", filter = "demo/#" }}
to = {{ broker = "nats", subject = "{{topic}}" }}
delivery = "at-most-once"
overflow = "drop-newest"           # a server that is away holds up nobody
"#
    )
}

fn text(addresses: &Addresses) -> String {
    let Addresses {
        mqtt,
        weida,
        admin,
        demo,
        nats,
    } = addresses;
    let nats = nats.map(to_nats).unwrap_or_default();
    let [listeners, routes, grants] = match demo {
        true => [DEMO_LISTENERS, DEMO_ROUTES, DEMO_GRANTS],
        false => [""; 3],
    };
    format!(
        r##"# Written by `weida-gateway quickstart`; yours to edit. The next quickstart in this folder runs it as it stands,
# and so does `weida-gateway --config THIS_FILE run`. `check` instead of `run` says what is wrong with it.

[gateway]
name = "quickstart"                # label in logs and metrics; not an identity
data_dir = "."                     # the key of this gateway lies here, beside this file
drain_timeout = "8s"               # bound of a stop: finish what is in flight, tell the clients, end

[identity]                         # the only thing weida peers see of this gateway
key_file = "identity.key"          # made with mode 0600 on the first start; whoever has it is this gateway
trust = []                         # nobody's key is listed: the grants below decide

# ---- what is served -------------------------------------------------------------------------

[[listen]]
name = "mqtt"
protocol = "mqtt"                  # MQTT 3.1.1 and 5.0
bind = "{mqtt}"
auth = ["anonymous"]               # ANYBODY who reaches this address may connect; on loopback: this machine.
                                   # For logins: ["password"], a [[credential]] and, beyond loopback, `tls`.

[[listen]]
name = "weida"
protocol = "weida"                 # QUIC, over UDP
bind = "{weida}"
require_client_identity = false    # peers need not prove a key: they are `anonymous` then
{listeners}
# ---- what crosses ---------------------------------------------------------------------------

[[route]]                          # MQTT topic plant/7/temp arrives at subscribers of /mqtt as topic plant.7.temp
name = "mqtt-to-weida"
from = {{ listen = "mqtt", filter = "#" }}
to = {{ weida = "/mqtt", pattern = "publish" }}
delivery = "at-most-once"          # a fan-out: whoever subscribes gets a copy, nobody acknowledges

[[route]]                          # a push to /to-mqtt with topic cmd.7.open is published as cmd/7/open;
name = "weida-to-mqtt"             # one without a topic is refused: it names nothing
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listen = "mqtt", topic = "{{topic}}", qos = 1 }}
delivery = "at-most-once"
ack_on = "sent"
{routes}{nats}
# ---- who may do what: nobody may do anything that is not granted ------------------------------
# These grants let ANONYMOUS clients do everything there is here. That is meant for trying it out on
# loopback; replace them before you bind another address.

[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
subscribe = ["#"]

[[grant]]
who = ["anonymous", "peer:*"]
listen = "weida"
publish = ["/to-mqtt"]
subscribe = ["/mqtt"]
{grants}
# ---- bounds ---------------------------------------------------------------------------------

[limits]
max_message_bytes = "1MiB"
max_connections_per_ip = 256       # does not apply to loopback

[admin]                            # /livez /readyz /metrics
bind = "{admin}"

[telemetry]
log = {{ format = "text", level = "info" }}   # quickstart shows warnings and why clients are cut, unless started with `--log info`
"##
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Input, load};

    fn addresses(ip: &str) -> Addresses {
        let at = |port: u16| SocketAddr::new(ip.parse().unwrap(), port);
        Addresses {
            mqtt: at(1883),
            weida: at(7443),
            admin: "127.0.0.1:0".parse().unwrap(),
            demo: false,
            nats: None,
        }
    }

    #[test]
    fn what_is_written_is_good_and_without_warning() {
        let rows = [("127.0.0.1", false), ("::1", true), ("0.0.0.0", false)];
        for (ip, demo) in rows {
            let folder = tempfile::tempdir().unwrap();
            let file = folder.path().join("gateway.toml");
            let addresses = Addresses {
                demo,
                ..addresses(ip)
            };
            assert!(write_new(&file, &addresses).unwrap());
            let input = Input {
                file: file.clone(),
                ..Input::default()
            };
            let (config, report) =
                load(&input).unwrap_or_else(|it| panic!("{}", it.to_text(false)));
            assert!(report.findings().is_empty(), "{}", report.to_text(false));
            assert_eq!(config.identity.key_file, folder.path().join("identity.key"));
            assert_eq!(config.routes.len(), if demo { 5 } else { 2 });
        }
    }

    #[test]
    fn a_file_that_is_there_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("gateway.toml");
        std::fs::write(&file, "mine").unwrap();
        assert!(!write_new(&file, &addresses("127.0.0.1")).unwrap());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
    }
}
