//! The NATS keys of `[[broker]]`, `route.from` and `route.to`, and their checks.

mod broker;
mod sink;
mod source;
mod subject;

pub(crate) use self::broker::URLS;
pub use self::broker::{BrokerOptions, NatsOptions};
pub(crate) use self::sink::{Answers, Target};
pub use self::sink::{KvOperation, ReplyMode, SinkConfig};
pub use self::source::{Provision, SourceConfig, Start};
pub(crate) use self::source::{StreamReader, assign_default_consumers, check_sources};

use weida_bridge::NamedLoss;
use weida_bridge::config::{Diagnostics, Section};

/// The status of a route until its first connection attempt has ended.
const NOT_CONNECTED: &str = "the broker was not reached yet";
/// Why a core subject gives no delivery guarantee.
const NOT_STORED: &str = "core NATS does not store or acknowledge messages";

/// Describes what a route from or to a core subject can lose.
fn core_loss() -> NamedLoss {
    NamedLoss {
        name: "N1",
        detail: "a core NATS subject reaches only its current subscribers".to_owned(),
    }
}

/// Checks the name of a stream, consumer or JetStream domain in `key`.
fn check_name(key: &str, name: Option<&str>, section: &Section, out: &mut Diagnostics) {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
    if let Some(name) = name
        && (!(1..=255).contains(&name.len()) || name.contains(is_forbidden))
    {
        let message = format!("{name:?} is not a valid name for `{key}`");
        let help = "use 1 to 255 bytes without spaces or any of . * > / \\";
        out.error("E056", section.value(key), message, help);
    }
}

fn check_bucket(name: &str, section: &Section, out: &mut Diagnostics) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        let message = format!("{name:?} is not a valid bucket name");
        let help = "use only letters, digits, - and _";
        out.error("E056", section.value("bucket"), message, help);
    }
}
