//! The configuration file that `quickstart` generates.
//!
//! The last line is a checksum of the rest. While it matches, the user has not edited the file and
//! `quickstart` may replace it.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use crate::cli::serving::TOKEN_FILE;
use crate::config::ConfigSource;

const CHECKSUM_PREFIX: &str = "# Checksum, used by quickstart to detect edits: ";

/// The variable parts of the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) mqtt: SocketAddr,
    pub(super) weida: SocketAddr,
    pub(super) admin: SocketAddr,
    /// Adds the listeners and routes of the demo.
    pub(super) demo: bool,
    /// Adds a route to this NATS server.
    pub(super) nats: Option<SocketAddr>,
}

impl Options {
    /// Returns whether other machines can reach the admin API.
    pub(super) const fn needs_token(&self) -> bool {
        !self.admin.ip().is_loopback()
    }
}

/// Returns whether a configuration is exactly as `quickstart` generated it, without files in `conf.d`
/// or overrides from the environment.
pub(super) fn is_generated(source: &ConfigSource) -> bool {
    let mut values = source.root.values().into_iter();
    matches!(&source.files[..], [(_, bytes)] if has_checksum(bytes))
        && !values.any(|(location, _)| location.is_override())
}

/// Returns whether a file exists at `path` that is not exactly as `quickstart` generated it.
pub(super) fn is_edited(path: &Path) -> io::Result<bool> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        read => read?,
    };
    Ok(!has_checksum(&bytes))
}

fn has_checksum(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let parts = text.rsplit_once(CHECKSUM_PREFIX);
    parts.is_some_and(|(body, _)| with_checksum(body) == text)
}

/// Creates or atomically replaces the file at `path`, which is in `folder`.
pub(super) fn write(folder: &Path, path: &Path, options: &Options) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(with_checksum(&text(options)).as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn with_checksum(body: &str) -> String {
    let digest: [u8; 32] = Sha256::digest(body).into();
    let [a, b, c, d, ..] = digest;
    let checksum = u32::from_be_bytes([a, b, c, d]);
    format!("{body}{CHECKSUM_PREFIX}{checksum:08x}\n")
}

const DEMO_LISTENERS: &str = r##"
# Port 0 picks a free port at each start. `weida-gateway --config THIS_FILE status` shows it.
[[listener]]
name = "amqp"
protocol = "amqp10"                # AMQP 1.0
bind = "127.0.0.1:0"
auth = ["anonymous"]
max_sessions = 16

[[listener]]
name = "zmq"
protocol = "zmq"                   # a ZeroMQ PUB socket
bind = "tcp://127.0.0.1:0"
pattern = "pub"
auth = ["anonymous"]
max_sessions = 16
"##;

const DEMO_ROUTES: &str = r##"
# AMQP messages sent to the address /plant go to the same path. Their subject is the topic.
[[route]]
name = "amqp-to-weida"
from = { listener = "amqp", address = "/plant" }
to = { weida = "/plant" }
delivery = "at-most-once"          # admits senders that settle their messages in advance

# Routes read the path as peers do. ZeroMQ subscribers receive two frames: topic and payload.
[[route]]
name = "plant-to-zmq"
from = { weida = "/plant" }
to = { listener = "zmq" }

# The topic plant.7.temp reaches MQTT subscribers as copy/plant/7/temp.
[[route]]
name = "plant-to-mqtt"
from = { weida = "/plant" }
to = { listener = "mqtt", topic = "copy/{topic}" }
"##;

const DEMO_ACL: &str = r##"
[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["/plant"]

[[acl]]
principals = ["anonymous"]
listener = "zmq"
subscribe = [""]                   # the empty prefix matches every topic
"##;

fn to_nats(server: SocketAddr) -> String {
    format!(
        r#"
# The gateway connects to this server as an ordinary client.
[[broker]]
name = "nats"
url = "nats://{server}"

# The MQTT topic demo/from-mqtt becomes the NATS subject demo.from-mqtt.
[[route]]
name = "mqtt-to-nats"
from = {{ listener = "mqtt", topic = "demo/#" }}
to = {{ broker = "nats" }}
"#
    )
}

/// Returns the path at which the gateway publishes. In the demo, more than MQTT writes to it.
pub(super) const fn path(is_demo: bool) -> &'static str {
    if is_demo { "/plant" } else { "/mqtt" }
}

fn text(options: &Options) -> String {
    let Options {
        mqtt,
        weida,
        admin,
        demo,
        nats,
    } = options;
    let path = path(*demo);
    let nats = nats.map(to_nats).unwrap_or_default();
    let token = if options.needs_token() {
        format!("token_file = \"{TOKEN_FILE}\"\n")
    } else {
        String::new()
    };
    let [filter, drain_timeout, listeners, routes, acl] = if *demo {
        ["plant/#", "1s", DEMO_LISTENERS, DEMO_ROUTES, DEMO_ACL]
    } else {
        ["#", "8s", "", "", ""]
    };
    format!(
        r##"# Generated by `weida-gateway quickstart`, which regenerates this file at each start
# until you edit it. After that, quickstart uses your version.
#
# Validate it:  weida-gateway --config THIS_FILE check
# Run it:       weida-gateway --config THIS_FILE run

[gateway]
name = "quickstart"                # shown in logs, metrics and the dashboard
data_dir = "."                     # relative to this file
drain_timeout = "{drain_timeout}"               # time to finish in-flight messages at shutdown

# weida peers identify the gateway by the fingerprint of this key.
[identity]
key_file = "identity.key"          # created at the first start; keep it secret
trust = []                         # any peer may connect; the ACL below limits what it can do

# ---- Listeners: where clients connect ---------------------------------------------------------

# Anyone who can reach this address can connect. To require a login, set auth = ["password"] and
# add a [[credential]]. On an address other than loopback, also add `tls`.
[[listener]]
name = "mqtt"
protocol = "mqtt"                  # MQTT 3.1.1 and 5.0
bind = "{mqtt}"
auth = ["anonymous"]

[[listener]]
name = "weida"
protocol = "weida"                 # QUIC, over UDP
bind = "{weida}"
require_client_identity = false    # peers need no key, and all of them count as `anonymous`
{listeners}
# ---- Routes: each forwards messages from a source to a destination ----------------------------

# The MQTT topic plant/7/temp reaches weida subscribers of {path} as plant.7.temp.
[[route]]
name = "mqtt-to-weida"
from = {{ listener = "mqtt", topic = "{filter}" }}
to = {{ weida = "{path}" }}
{routes}
# A weida message pushed to /to-mqtt with topic cmd.7.open is published to cmd/7/open.
# It waits until an MQTT client subscribes. A message without a topic is rejected.
[[route]]
name = "weida-to-mqtt"
from = {{ weida = "/to-mqtt", pattern = "pull" }}
to = {{ listener = "mqtt" }}
{nats}
# ---- Access control: everything that is not allowed is denied ---------------------------------

# These rules give ANONYMOUS clients full access. Replace them before you listen on an address
# other than loopback.
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]

[[acl]]
principals = ["anonymous"]
listener = "weida"
publish = ["/to-mqtt"]
subscribe = ["{path}"]
{acl}
# ---- Limits and monitoring --------------------------------------------------------------------

[limits]
max_message_bytes = "1MiB"

# The dashboard, the admin API, /livez, /readyz and /metrics.
[admin]
bind = "{admin}"
{token}
# quickstart prints only warnings and rejected MQTT clients unless you pass `--log info`.
[telemetry]
log = {{ format = "text", level = "info" }}

"##
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::config_input;
    use crate::config::load;

    fn options(ip: &str) -> Options {
        let at = |port: u16| SocketAddr::new(ip.parse().unwrap(), port);
        Options {
            mqtt: at(1883),
            weida: at(7443),
            admin: "127.0.0.1:0".parse().unwrap(),
            demo: false,
            nats: None,
        }
    }

    #[test]
    fn generated_file_is_valid_without_warnings() {
        let rows = [("127.0.0.1", false), ("::1", true), ("0.0.0.0", false)];
        for (ip, demo) in rows {
            let folder = tempfile::tempdir().unwrap();
            let file = folder.path().join("gateway.toml");
            let options = Options {
                demo,
                ..options(ip)
            };
            write(folder.path(), &file, &options).unwrap();
            let (config, warnings) = load(&config_input(file))
                .unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
            assert!(warnings.is_empty(), "{}", warnings.to_text(false));
            assert_eq!(
                config.settings.identity.key_file,
                folder.path().join("identity.key")
            );
            assert_eq!(config.routes.len(), if demo { 5 } else { 2 });
        }
    }

    #[test]
    fn any_change_counts_as_an_edit() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("gateway.toml");
        assert!(!is_edited(&file).unwrap());
        write(folder.path(), &file, &options("127.0.0.1")).unwrap();
        assert!(!is_edited(&file).unwrap());
        let generated = std::fs::read_to_string(&file).unwrap();
        let changed = generated.replace("1883", "1884");
        for text in [changed, generated + "# a note\n", "mine".to_owned()] {
            std::fs::write(&file, &text).unwrap();
            assert!(is_edited(&file).unwrap(), "{text}");
        }
    }
}
