//! The `[[acl]]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use crate::access::auth::PrincipalPattern;
use crate::config::{GIB, Parsed, PerSecond, Section, Size};

/// `[[acl]]`: what some principals may do. The permissions of all rules that match a client add up,
/// a deny list of any of them wins, and everything else is denied.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub struct AclRule {
    /// The clients that the rule applies to: `user:NAME`, `cert:SHA256`, `cert-subject:CN=NAME`,
    /// `uid:N`, `curve-key:Z85`, `peer:sha256:HEX`, `group:NAME`, `claim:NAME=VALUE` or
    /// `anonymous`. A trailing `*` is a wildcard.
    #[serde(deserialize_with = "principals")]
    pub principals: Vec<Parsed<PrincipalPattern>>,
    /// The listener that the rule applies to. The default is all of them.
    pub listener: Option<String>,
    /// Where they may publish: MQTT filters, AMQP addresses, ZeroMQ prefixes or weida paths.
    /// A pattern may contain `{user}`, `{client_id}`, `{peer}` and `{claim.NAME}`.
    #[serde(default)]
    pub publish: Vec<String>,
    /// Where they may subscribe, in the same syntax.
    #[serde(default)]
    pub subscribe: Vec<String>,
    /// Where they may not publish, whatever any rule allows.
    #[serde(default)]
    pub deny_publish: Vec<String>,
    /// What they may not receive, whatever any rule allows.
    #[serde(default)]
    pub deny_subscribe: Vec<String>,
    /// MQTT: the client IDs that they must use to get these permissions. `*` is a wildcard.
    pub client_id: Option<Vec<String>>,
    /// MQTT: where they may retain messages. The default is `publish`.
    pub retain: Option<Vec<String>>,
    /// MQTT: where their wills may go. The default is `publish`.
    pub will: Option<Vec<String>>,
    /// MQTT: how fast each session may publish. The first matching rule with a `rate` sets it.
    pub rate: Option<PublishRate>,
    /// MQTT: sends them one message at a time, so that the order also holds across reconnects.
    #[serde(default)]
    pub ordered: bool,
    /// The table as written, for diagnostics.
    #[serde(skip)]
    pub section: Section,
}

/// Deserializes `acl.principals`, so that an invalid entry gets its own diagnostic code.
fn principals<'de, D: Deserializer<'de>>(
    list: D,
) -> Result<Vec<Parsed<PrincipalPattern>>, D::Error> {
    Ok(Vec::deserialize(list)?.into_iter().map(Parsed).collect())
}

impl AclRule {
    /// Returns whether the rule applies to the listener of this name.
    #[must_use]
    pub fn applies_to(&self, listener: &str) -> bool {
        self.listener.as_deref().is_none_or(|name| name == listener)
    }
}

/// The rate limit of one session, with a burst of one second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PublishRate {
    /// The most messages per second, such as `10` or `0.5`.
    pub messages_per_second: Option<PerSecond<false>>,
    /// The most bytes per second.
    pub bytes_per_second: Option<Size<1, { 64 * GIB }>>,
    /// The action taken when a client exceeds the limit.
    pub on_exceed: OnExceed,
}

/// The action taken when a client exceeds its rate limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnExceed {
    /// The listener reads from it more slowly.
    #[default]
    Throttle,
    /// The listener closes its connection.
    Disconnect,
}
