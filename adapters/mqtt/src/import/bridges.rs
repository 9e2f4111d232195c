//! Converts each `connection` to a `[[broker]]`, and reads its `topic` lines.

use weida_engine::adapter::import::{Conversion, ImportError, Note, Origin, Table};
use weida_engine::config::{KIB, MIB, format_size};

use super::conf::{MosquittoConf, Scope, Setting};
use crate::client::URLS;
use crate::codec::TopicFilter;

/// The folders in which systems keep their trusted CAs.
const SYSTEM_CA_FOLDERS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// A converted bridge.
#[derive(Debug)]
pub(super) struct Bridge {
    /// The name of the `[[broker]]`.
    pub(super) name: String,
    /// The `connection` line.
    pub(super) origin: Origin,
    pub(super) topics: Vec<BridgeTopic>,
    /// Whether messages to the remote broker keep their RETAIN flag.
    pub(super) keeps_retain: bool,
    /// Whether Mosquitto queues QoS 0 messages while the remote broker is down.
    pub(super) queues_qos0: bool,
}

/// A `topic` line.
#[derive(Debug)]
pub(super) struct BridgeTopic {
    pub(super) origin: Origin,
    pub(super) is_in: bool,
    pub(super) is_out: bool,
    pub(super) qos: u8,
    /// The local filter: the local prefix and the pattern.
    pub(super) local: String,
    /// The name of the shared subscription at the remote broker.
    pub(super) shared: Option<String>,
    local_prefix: String,
    remote_prefix: String,
}

impl Bridge {
    /// Returns the local filters that start with `$`, except those under `$SYS`.
    pub(super) fn reserved_filters(&self) -> impl Iterator<Item = &str> {
        let filters = self.topics.iter().map(|topic| &*topic.local);
        filters.filter(|filter| filter.starts_with('$') && !filter.starts_with("$SYS"))
    }
}

impl BridgeTopic {
    /// Parses `PATTERN [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
    fn parse(setting: &Setting) -> Result<Self, ImportError> {
        let mut words = quoted_words(&setting.value);
        let pattern = words.next().unwrap_or_default();
        let mut words = words.take_while(|word| !word.starts_with('#'));
        let (is_in, is_out) = match words.next().map(str::to_ascii_lowercase).as_deref() {
            None | Some("out") => (false, true),
            Some("in") => (true, false),
            Some("both") => (true, true),
            Some(_) => return Err(setting.invalid("a pattern and `in`, `out` or `both`")),
        };
        let Ok(qos @ 0..=2) = words.next().map_or(Ok(0), str::parse) else {
            return Err(setting.invalid("a pattern, a direction and a QoS from 0 to 2"));
        };
        let [local_prefix, remote_prefix] = [(); 2].map(|()| words.next().unwrap_or_default());
        let is_valid = |prefix: &str| {
            !prefix.contains(['+', '#']) && TopicFilter::parse(&[prefix, pattern].concat()).is_ok()
        };
        if !is_valid(local_prefix) || !is_valid(remote_prefix) {
            return Err(setting.invalid("a pattern that is a topic filter after each prefix"));
        }
        let remote = [remote_prefix, pattern].concat();
        let shared = match remote.strip_prefix("$share/") {
            Some(rest) if !is_out => rest.split_once('/'),
            Some(_) | None => None,
        };
        let (pattern, local_prefix, remote_prefix) = match shared {
            // The messages arrive without `$share/NAME/`, so Mosquitto applies neither prefix.
            Some((_, filter)) => (filter, "", ""),
            None => (pattern, local_prefix, remote_prefix),
        };
        Ok(Self {
            origin: setting.origin.clone(),
            is_in,
            is_out,
            qos,
            local: [local_prefix, pattern].concat(),
            shared: shared.map(|(name, _)| name.to_owned()),
            local_prefix: local_prefix.to_owned(),
            remote_prefix: remote_prefix.to_owned(),
        })
    }

    /// Returns the remote filter for a part of [`local`](Self::local).
    pub(super) fn to_remote(&self, local: &str) -> Option<String> {
        Some(
            [
                &*self.remote_prefix,
                local.strip_prefix(&self.local_prefix)?,
            ]
            .concat(),
        )
    }
}

/// Splits at spaces, except between double quotes. `""` is the empty word.
fn quoted_words(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let rest = Some(text.trim_start()).filter(|rest| !rest.is_empty())?;
        let quoted = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
        let (word, rest) = quoted
            .or_else(|| rest.split_once([' ', '\t']))
            .unwrap_or((rest, ""));
        text = rest;
        Some(word)
    })
}

pub(super) fn convert(
    conf: &MosquittoConf,
    out: &mut Conversion,
) -> Result<Vec<Bridge>, ImportError> {
    let mut bridges = Vec::new();
    let mut has_password = false;
    for scope in &conf.bridges {
        let label = scope.get("connection").map_or("", Setting::word);
        let name = out.unique_name(label);
        let mut table = Table::default();
        table.text("name", &name);
        if !transport(conf, scope, &mut table, &mut out.notes)? {
            scope.accept_all();
            continue;
        }
        session(scope, label, &mut table, &mut out.notes)?;
        has_password |= table.get("password").is_some();
        out.tables.push(("[[broker]]", table));
        let topics = scope.all(&["topic"]).into_iter().map(BridgeTopic::parse);
        let topics: Vec<_> = topics.collect::<Result<_, _>>()?;
        for topic in &topics {
            if topic.is_out && topic.local.starts_with("$SYS") {
                out.notes.push(topic.origin.note(
                    "Mosquitto's `$SYS` statistics and bridge states are not forwarded, because \
                     the gateway does not publish them; read its `/metrics` instead",
                ));
            }
        }
        bridges.push(Bridge {
            name,
            origin: scope.origin.clone(),
            topics,
            keeps_retain: scope.flag("bridge_outgoing_retain")? != Some(false),
            queues_qos0: queues_qos0(conf, scope)?,
        });
    }
    if has_password {
        let gateway = Table::default().set("allow_inline_secrets", true).clone();
        out.tables.insert(0, ("[gateway]", gateway));
    }
    Ok(bridges)
}

fn queues_qos0(conf: &MosquittoConf, scope: &Scope) -> Result<bool, ImportError> {
    // Mosquitto queues nothing for a bridge whose local session is clean.
    let is_clean = scope.flag("local_cleansession")?;
    let is_clean = is_clean.or(scope.flag("cleansession")?) == Some(true);
    Ok(!is_clean && conf.global.enabled("queue_qos0_messages")?.is_some())
}

/// Writes the addresses, TLS and the login. Returns `false`, with a note, if the gateway cannot
/// verify the remote broker as Mosquitto does.
fn transport(
    conf: &MosquittoConf,
    scope: &Scope,
    table: &mut Table,
    notes: &mut Vec<Note>,
) -> Result<bool, ImportError> {
    let ca_file = scope.get("bridge_cafile");
    let ca_folder = scope.get("bridge_capath");
    let is_system =
        |setting: &&Setting| SYSTEM_CA_FOLDERS.contains(&setting.value.trim_end_matches('/'));
    let own_folder = ca_folder.filter(|setting| ca_file.is_none() && !is_system(setting));
    if let Some(Setting { key, origin, .. }) = own_folder.or_else(|| scope.get("bridge_psk")) {
        notes.push(origin.note(format!(
            "the bridge of line {} is left out: the gateway has no equivalent of `{key}`; use \
             `bridge_cafile`",
            scope.origin.line
        )));
        return Ok(false);
    }
    let other_cas = ca_folder.or(scope.enabled("bridge_tls_use_os_certs")?);
    if ca_file.is_some()
        && let Some(setting) = other_cas
    {
        notes.push(
            setting
                .origin
                .note("only the CAs in `bridge_cafile` are trusted"),
        );
    }
    let has_tls = ca_file.or(other_cas).is_some();
    let scheme = if has_tls {
        URLS.tls_scheme
    } else {
        URLS.plain_scheme
    };
    let Some(addresses) = scope.any(&["address", "addresses"]) else {
        return Err(ImportError::Invalid(
            scope.origin.note("this bridge has no `address`"),
        ));
    };
    let mut urls = Vec::new();
    for address in addresses.words() {
        // The port follows the last colon, even in an IPv6 address. Its default ignores TLS.
        let (host, port) = address.rsplit_once(':').unwrap_or((address, "1883"));
        let url = match host.trim_matches(['[', ']']) {
            host if host.contains(':') => URLS.parse(&format!("{scheme}://[{host}]:{port}")),
            host => URLS.parse(&format!("{scheme}://{host}:{port}")),
        };
        urls.push(url.map_err(|_| addresses.invalid("addresses of the form HOST:PORT"))?);
    }
    match &urls.iter().map(ToString::to_string).collect::<Vec<_>>()[..] {
        [url] => table.text("url", url),
        urls => table.list("url", urls),
    };
    if urls.len() > 1 && scope.enabled("round_robin")?.is_none() {
        notes.push(addresses.origin.note(
            "after a failover, the gateway returns to the first address only when the others fail",
        ));
    }
    if let Some(user) = scope.any(&["remote_username", "username"]) {
        table.text("username", &user.value);
    }
    if let Some(password) = scope.any(&["remote_password", "password"]) {
        table.text("password", &password.value);
        if !has_tls && !urls.iter().all(|url| url.is_loopback()) {
            table.set("allow_plaintext_password", true);
        }
    }
    if has_tls {
        tls(conf, scope, table, notes)?;
    }
    Ok(true)
}

fn tls(
    conf: &MosquittoConf,
    scope: &Scope,
    table: &mut Table,
    notes: &mut Vec<Note>,
) -> Result<(), ImportError> {
    for (old, new) in [
        ("bridge_cafile", "tls.ca_file"),
        ("bridge_certfile", "tls.cert_file"),
        ("bridge_keyfile", "tls.key_file"),
    ] {
        if let Some(setting) = scope.get(old) {
            table.text(new, conf.path(&setting.value).display());
        }
    }
    if let Some(setting) = scope.get("bridge_alpn") {
        table.text("tls.alpn", &setting.value);
    }
    if let Some(setting) = scope.enabled("bridge_insecure")? {
        notes.push(setting.origin.note(
            "the gateway always verifies the broker; if `check --connect` refuses its certificate, \
             set `tls.server_name`, or the `tls.pin` that it prints",
        ));
    }
    if let Some(setting) = scope.enabled("bridge_require_ocsp")? {
        let message = "the gateway does not check OCSP, so it accepts a revoked certificate";
        notes.push(setting.origin.note(message));
    }
    if let Some(setting) = scope
        .get("bridge_tls_version")
        .filter(|s| s.word() != "tlsv1.2")
    {
        let message = "`bridge_tls_version` is not converted; the gateway offers TLS 1.2 and 1.3";
        notes.push(setting.origin.note(message));
    }
    Ok(())
}

/// Writes the `mqtt` and `reconnect` keys.
fn session(
    scope: &Scope,
    label: &str,
    table: &mut Table,
    notes: &mut Vec<Note>,
) -> Result<(), ImportError> {
    // With Mosquitto's client ID, the gateway takes over the session and its queued messages.
    let client_id = scope.any(&["remote_clientid", "clientid"]);
    let client_id = client_id.map(|setting| setting.value.clone());
    let hostname = || std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    match client_id.or_else(|| Some(format!("{}.{label}", hostname()?.trim()))) {
        Some(id) => {
            table.text("mqtt.client_id", id);
        }
        None => notes.push(
            scope
                .origin
                .note("set `mqtt.client_id` to \"HOSTNAME.CONNECTION\""),
        ),
    }
    let version = scope.get("bridge_protocol_version");
    let version = version.map_or(Ok("3.1.1"), |setting| match setting.word() {
        "mqttv31" => Ok("3.1"),
        "mqttv311" => Ok("3.1.1"),
        "mqttv50" => Ok("5"),
        _ => Err(setting.invalid("`mqttv31`, `mqttv311` or `mqttv50`")),
    })?;
    table.text("mqtt.version", version);
    if scope.enabled("cleansession")?.is_some() {
        table.set("mqtt.clean_start", true);
    }
    let keep_alive = scope.number("keepalive_interval")?.unwrap_or(60);
    table.text(
        "mqtt.keep_alive",
        format!("{}s", keep_alive.clamp(5, 65_535)),
    );
    table.set("mqtt.bridge", scope.flag("try_private")? != Some(false));
    let local_only = scope.enabled("notifications_local_only")?;
    let notifies = scope.flag("notifications")? != Some(false) && local_only.is_none();
    table.set("mqtt.notifications", notifies);
    if let Some(setting) = scope.get("notification_topic")
        && notifies
    {
        table.text("mqtt.notification_topic", &setting.value);
    }
    // Mosquitto publishes the state to its own clients too, and does so by default.
    if notifies || local_only.is_some() {
        let setting = local_only.or_else(|| scope.any(&["notifications", "notification_topic"]));
        let origin = setting.map_or(&scope.origin, |setting| &setting.origin);
        let topic = scope.get("notification_topic");
        let topic = topic.map_or("$SYS/broker/connection/CLIENT_ID/state", |s| &s.value);
        notes.push(origin.note(format!(
            "local clients no longer get the bridge's state at `{topic}`; see `weida-gateway status`"
        )));
    }
    if let Some(size @ 1..) = scope.number("bridge_max_packet_size")? {
        table.text(
            "mqtt.max_packet_bytes",
            format_size(size.clamp(KIB, 256 * MIB)),
        );
    }
    if let Some(setting) = scope.get("restart_timeout") {
        let seconds = setting.words().take(2).map(|word| word.parse::<u64>().ok());
        let seconds: Vec<_> = seconds.map_while(|n| Some(n?.clamp(1, 3600))).collect();
        let bounds = seconds.iter().min().zip(seconds.iter().max());
        let (min, max) = bounds.ok_or_else(|| setting.invalid("one or two numbers"))?;
        table.text("reconnect.min", format!("{min}s"));
        table.text("reconnect.max", format!("{max}s"));
    }
    if let Some(setting) = scope.get("start_type").filter(|s| s.word() != "automatic") {
        let message = "`start_type` is not converted; the gateway stays connected";
        notes.push(setting.origin.note(message));
    }
    // A route has no local session or login, and Mosquitto applies no ACL to its own bridges.
    scope.accept(&[
        "bridge_attempt_unsubscribe",
        "local_clientid",
        "local_password",
        "local_username",
        "round_robin",
    ]);
    Ok(())
}
