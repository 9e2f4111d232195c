//! NATS-specific configuration keys of a `[[broker]]` table.

use schemars::JsonSchema;
use serde::Deserialize;
use smart_default::SmartDefault;
use weida_engine::config::{
    BrokerConfig, Diagnostics, FilePath, HOUR, SECOND, Secret, Section, Time, files,
};
use weida_engine::report;
use weida_net::{UrlSyntax, WebSocketSyntax, check};

use super::check_name;
use crate::codec::{Subject, is_literal};

pub(crate) const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "nats",
    plain_port: 4222,
    tls_scheme: "tls",
    tls_port: 4222,
    has_path: false,
    websocket: Some(WebSocketSyntax {
        subprotocol: None,
        default_path: "/",
    }),
};

/// The keys that a NATS broker has in addition to those of all brokers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerOptions {
    /// A credentials file with a user JWT and its nkey seed. It is read again for every connection.
    pub creds_file: Option<FilePath>,
    /// A token for the login.
    pub token: Option<Secret>,
    /// An nkey seed for the login.
    pub nkey_seed: Option<Secret>,
    /// Settings of the NATS connection.
    pub nats: NatsOptions,
}

/// Settings of the NATS connection.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct NatsOptions {
    /// The JetStream domain, if the servers have several.
    pub jetstream_domain: Option<String>,
    /// The subject prefix under which the account has imported another account's JetStream API.
    pub jetstream_prefix: Option<Subject>,
    /// The prefix of reply subjects. The user must be allowed to subscribe and publish below it.
    #[default(Subject::parse("_INBOX").expect("`_INBOX` is a valid subject"))]
    pub inbox_prefix: Subject,
    /// Declares that the servers have `sync_interval: always`, which allows `ack_on = "stored"`.
    pub sync_always: bool,
    /// Also connects to the servers that the cluster announces. Disable it behind NAT.
    #[default(true)]
    pub discover: bool,
    /// Starts TLS before the server's greeting. The server must have `handshake_first`.
    pub tls_first: bool,
    /// The interval between pings. The connection is closed after two unanswered ones.
    #[default(Time::new(20 * SECOND))]
    pub ping_interval: Time<100, HOUR>,
    /// How long the server may take to acknowledge a message or answer a JetStream request.
    #[default(Time::new(5 * SECOND))]
    pub answer_timeout: Time<100, HOUR>,
}

impl NatsOptions {
    /// The prefix of the account's own JetStream API.
    pub(crate) const LOCAL_API: &str = "$JS.API";

    /// Returns the subject prefix of the JetStream API, without a final dot.
    pub(crate) fn api_prefix(&self) -> Box<str> {
        match (&self.jetstream_prefix, &self.jetstream_domain) {
            (Some(prefix), _) => prefix.as_str().trim_end_matches('.').into(),
            (None, Some(domain)) => format!("$JS.{domain}.API").into(),
            (None, None) => Self::LOCAL_API.into(),
        }
    }
}

impl BrokerOptions {
    /// Validates the options. `section` is the broker's TOML table, used to locate diagnostics.
    pub(crate) fn check(&self, common: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
        let sends_secret = common.password.is_some() || self.token.is_some();
        check::broker(&URLS, common, sends_secret, section, out);
        if common.proxy.is_some() {
            report!(out, error "E045" at section.key("proxy").without_excerpt(),
                "the NATS client library cannot connect through a proxy";
                help: "remove `proxy`, and allow direct connections to the server");
        }
        check_login(section, out);
        if let Some(path) = &self.creds_file
            && files::read_if_available(path, section.value("creds_file"), out).is_some()
        {
            files::check_private(path, section.value("creds_file"), out);
        }
        let nats = section.section("nats");
        let domain = self.nats.jetstream_domain.as_deref();
        check_name("jetstream_domain", domain, &nats, out);
        if let Some(prefix) = &self.nats.jetstream_prefix {
            nats.reject(
                &["jetstream_domain"],
                "a broker with `jetstream_prefix`",
                out,
            );
            if !is_literal(&self.nats.api_prefix()) {
                report!(out, error "E035" at nats.value("jetstream_prefix"),
                    "the JetStream prefix \"{prefix}\" contains a wildcard";
                    help: "write the subject without wildcards, such as `\"JS.orders.API\"`");
            }
        }
        let prefix = self.nats.inbox_prefix.as_str();
        if !is_literal(prefix) {
            report!(out, error "E035" at nats.value("inbox_prefix"),
                "the inbox prefix {prefix:?} contains a wildcard";
                help: "write a subject without wildcards, such as `inbox_prefix = \"_INBOX_gw\"`");
        }
    }
}

fn check_login(section: &Section, out: &mut Diagnostics) {
    let logins = ["username", "token", "nkey_seed", "creds_file"];
    let mut given = logins.into_iter().filter(|key| section.has(key));
    if let (Some(first), Some(second)) = (given.next(), given.next()) {
        return report!(out, error "E012" at section.key(second).without_excerpt(),
            "the broker has two logins, `{first}` and `{second}`";
            help: "keep the login that the server expects, and remove the keys of the other");
    }
    if section.has("username") && !section.has("password") {
        report!(out, error "E009" at section.location(), "`username` is set without a password";
            help: "add `password_env = \"NATS_PASSWORD\"` and set that environment variable");
    } else if section.has("password") && !section.has("username") {
        report!(out, error "E009" at section.location(), "a password is set without `username`";
            help: "add `username`, or use `token_env` or `token_file` if the server expects a \
                   token");
    }
}
