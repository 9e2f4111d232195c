//! The configuration that `init` writes: for each broker one route to weida peers and one back, with the words that explain them.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::broker::{Broker, Kind};
use super::container::Container;
use super::{across, open};

/// Everything that the file depends on.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) brokers: Vec<Broker>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) serve_mqtt: Option<SocketAddr>,
    pub(super) weida_only: bool,
    pub(super) weida: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) data_dir: PathBuf,
    pub(super) container: Option<Container>,
}

/// The name of the gateway's own MQTT listener.
pub(super) const CLIENTS: &str = "clients";
/// Beside the configuration.
pub(super) const TOKEN_FILE: &str = "admin_token";

/// A TOML string, whatever stands in it.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data_dir = format!("data_dir = {}", quoted(&self.data_dir.to_string_lossy()));
        let weida = format!("bind = \"{}\"", self.bind(self.weida));
        write!(
            f,
            r##"# Written by `weida-gateway init`; yours to edit. `weida-gateway --config THIS_FILE check` says what is wrong with it.

[gateway]
name = "gateway"                   # label in logs and metrics; not an identity
{data_dir:<34} # the key of this gateway lies here: whoever has it is this gateway

# ---- who is there ---------------------------------------------------------------------------

[[listen]]                         # weida peers dial this, over UDP
name = "weida"
protocol = "weida"
{weida:<34} # before peers of other machines can reach it, let the grants below name them
require_client_identity = true     # a peer proves a key; the grants below decide what it may
"##
        )?;
        if let Some(address) = self.serve_mqtt.map(|it| self.bind(it)) {
            write!(
                f,
                r##"
[[listen]]                         # the gateway serves MQTT 3.1.1 and 5.0 clients itself
name = "{CLIENTS}"
protocol = "mqtt"
bind = "{address}"
auth = ["anonymous"]               # no login: whoever reaches this address can {may}
# For logins: auth = ["password"], a [[credential]], users in the grant below and, beyond loopback, `tls`. The cookbook has a whole file.
"##,
                may = open::clients_may(self)
            )?;
        }
        for broker in &self.brokers {
            self.write_broker(f, broker)?;
        }
        f.write_str("\n# ---- what crosses to and from weida peers ---------------------------------------------------\n")?;
        if self.serve_mqtt.is_some() {
            write_mqtt_routes(f, CLIENTS, "listen", Kind::Mqtt.reads())?;
        }
        for broker in &self.brokers {
            write_routes(f, broker)?;
        }
        if !self.weida_only {
            across::write(f, self)?;
        }
        self.write_grants(f)?;
        self.write_admin(f)
    }
}

impl Plan {
    /// Whether the page asks for one. Beyond loopback it has to.
    pub(super) const fn has_token(&self) -> bool {
        self.container.is_some() || !self.admin.ip().is_loopback()
    }

    fn bind(&self, at: SocketAddr) -> SocketAddr {
        self.container.as_ref().map_or(at, |it| it.bind(at))
    }

    fn write_admin(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bind = self.bind(self.admin);
        write!(
            f,
            r#"
[admin]                            # the page for people, health, metrics
bind = "{bind}"
"#
        )?;
        if self.has_token() {
            writeln!(
                f,
                r#"token_file = "{TOKEN_FILE}"         # the page asks for the line in it"#
            )?;
        }
        Ok(())
    }

    fn write_broker(&self, f: &mut fmt::Formatter<'_>, broker: &Broker) -> fmt::Result {
        let Broker { name, url, .. } = broker;
        match broker.kind {
            Kind::Mqtt => write!(
                f,
                r##"
[[broker]]                         # it stays as it is: the gateway is one more client of it
name = "{name}"
protocol = "mqtt"
url = "{url}"
mqtt = {{ version = "5" }}           # it marks our own messages, so none goes in a circle; a broker of 3.1.1 needs disjoint names below
"##
            )?,
            Kind::Amqp => write!(
                f,
                r##"
[[broker]]                         # RabbitMQ, or another broker of AMQP 0-9-1; it stays as it is
name = "{name}"
protocol = "amqp091"
url = "{url}"
"##
            )?,
            Kind::Amqp10 => write!(
                f,
                r##"
[[broker]]                         # a broker of AMQP 1.0: RabbitMQ 4, Artemis, Qpid
name = "{name}"
protocol = "amqp10"
url = "{url}"
"##
            )?,
            Kind::Nats => write!(
                f,
                r##"
[[broker]]                         # a NATS server; an array in `url` names those of a cluster
name = "{name}"
protocol = "nats"
url = "{url}"
"##
            )?,
            Kind::Zmq => write!(
                f,
                r##"
[[broker]]                         # a PUB socket; the gateway subscribes
name = "{name}"
protocol = "zmq"
url = "{url}"
pattern = "sub"
"##
            )?,
        }
        if let (Some(user), Some(file)) = (&broker.user, &self.password_file) {
            let (user, file) = (quoted(user), quoted(&file.to_string_lossy()));
            writeln!(f, "username = {user}\npassword_file = {file}")?;
        }
        Ok(())
    }

    fn write_grants(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let served = self.serve_mqtt.map(|_| (CLIENTS, true));
        let brokers = self.brokers.iter();
        let brokers = brokers.map(|it| (it.name.as_str(), it.kind.takes()));
        let all: Vec<(&str, bool)> = served.into_iter().chain(brokers).collect();
        let takes = all.iter().filter(|(_, takes)| *takes);
        let publish: Vec<_> = takes.map(|(it, _)| format!("\"/to-{it}\"")).collect();
        let subscribe: Vec<_> = all.iter().map(|(it, _)| format!("\"/{it}\"")).collect();
        write!(
            f,
            r##"
# ---- who may do what: nobody may do anything that is not granted ------------------------------

[[grant]]                          # any weida peer that proved a key; name single ones with "peer:sha256:HEX"
who = ["peer:*"]                   # no login, for anybody can make a key: whoever reaches the listener can {}
listen = "weida"
publish = [{}]
subscribe = [{}]
"##,
            open::peers_may(self),
            publish.join(", "),
            subscribe.join(", ")
        )?;
        if self.serve_mqtt.is_some() {
            f.write_str(
                r##"
[[grant]]                          # everybody who reaches the MQTT listener may do everything there
who = ["anonymous"]
listen = "clients"
publish = ["#"]
subscribe = ["#"]
"##,
            )?;
        }
        Ok(())
    }
}

fn write_routes(f: &mut fmt::Formatter<'_>, broker: &Broker) -> fmt::Result {
    let Broker {
        name, kind, reads, ..
    } = broker;
    match kind {
        Kind::Mqtt => write_mqtt_routes(f, name, "broker", reads),
        Kind::Amqp => write!(
            f,
            r##"
[[route]]                          # what is published at the exchange {reads} is copied to the weida subscribers of /{name}
name = "{name}-in"
from = {{ broker = "{name}", queue = "weida-{name}", declare = {{ exclusive = true }}, bind = {{ exchange = "{reads}", key = "#" }} }}
to = {{ weida = "/{name}", pattern = "publish" }}
delivery = "at-most-once"          # the queue is ours alone and goes with us: nobody else misses a message by it

[[route]]                          # what weida peers push to /to-{name} with topic orders lands in the queue orders
name = "{name}-out"
from = {{ weida = "/to-{name}", pattern = "pull" }}
to = {{ broker = "{name}", exchange = "", routing_key = "{{topic}}" }}
delivery = "at-least-once"         # the peer's message is taken over once the broker has confirmed it; without such a queue it is a dead letter
ack_on = "accepted"
"##
        ),
        Kind::Amqp10 => write!(
            f,
            r##"
[[route]]                          # what the node {reads} has is copied to the weida subscribers of /{name}, and gone from the node
name = "{name}-in"
from = {{ broker = "{name}", address = "{reads}" }}
to = {{ weida = "/{name}", pattern = "publish" }}
delivery = "at-most-once"          # `push` to a weida peer settles a message when the peer has it
# A route the other way has a node of its own: to = {{ broker = "{name}", address = "ANOTHER" }}
"##
        ),
        Kind::Nats => write!(
            f,
            r##"
[[route]]                          # what is published to {reads} is copied to the weida subscribers of /{name}
name = "{name}-in"
from = {{ broker = "{name}", subject = "{reads}" }}
to = {{ weida = "/{name}", pattern = "publish" }}
delivery = "at-most-once"          # nobody keeps what goes to a subject; `stream` and `consumer` read one that is kept

[[route]]                          # what weida peers push to /to-{name} with topic cmd.7.open is published to that subject
name = "{name}-out"
from = {{ weida = "/to-{name}", pattern = "pull" }}
to = {{ broker = "{name}", subject = "{{topic}}" }}
delivery = "at-most-once"          # with `expect_stream` a stream acknowledges it
ack_on = "receipt"
"##
        ),
        Kind::Zmq => write!(
            f,
            r##"
[[route]]                          # what the publisher sends is copied to the weida subscribers of /{name}
name = "{name}-in"
from = {{ socket = "{name}", prefix = ["{reads}"] }}
to = {{ weida = "/{name}", pattern = "publish" }}
delivery = "at-most-once"          # ZeroMQ acknowledges nothing
"##
        ),
    }
}

fn write_mqtt_routes(
    f: &mut fmt::Formatter<'_>,
    name: &str,
    end: &str,
    filter: &str,
) -> fmt::Result {
    write!(
        f,
        r##"
[[route]]                          # topic plant/7/temp is copied to the weida subscribers of /{name} as plant.7.temp
name = "{name}-in"
from = {{ {end} = "{name}", filter = "{filter}", qos = 1 }}
to = {{ weida = "/{name}", pattern = "publish" }}
delivery = "at-most-once"          # a fan-out: whoever subscribes gets a copy, nobody acknowledges

[[route]]                          # what weida peers push to /to-{name} with topic cmd.7.open is published as cmd/7/open
name = "{name}-out"
from = {{ weida = "/to-{name}", pattern = "pull" }}
to = {{ {end} = "{name}", topic = "{{topic}}", qos = 1 }}
delivery = "at-least-once"         # the peer's message is taken over once the other side acknowledged it
ack_on = "receipt"
"##
    )
}
