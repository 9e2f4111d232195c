//! NATS-specific configuration keys of `[[broker]]`, `route.from` and `route.to`, and their
//! validation.

mod broker;
mod sink;
mod source;
mod subject;

pub(crate) use self::broker::URLS;
pub use self::broker::{BrokerOptions, NatsOptions};
pub use self::sink::{KvOperation, ReplyMode, SinkConfig};
pub(crate) use self::sink::{ReplyPolicy, Target};
pub(crate) use self::source::check_sources;
pub use self::source::{Provision, SourceConfig, Start};

use weida_engine::config::{Diagnostics, Section};
use weida_engine::report;

/// Validates `name`, the value of `key`, as the name of a stream, consumer or JetStream domain.
fn check_name(key: &str, name: Option<&str>, section: &Section, out: &mut Diagnostics) {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
    if let Some(name) = name
        && (!(1..=255).contains(&name.len()) || name.contains(is_forbidden))
    {
        report!(out, error "E056" at section.value(key), "{name:?} is not a valid name for `{key}`";
            help: "use 1 to 255 bytes without spaces or any of . * > / \\");
    }
}

fn check_bucket(name: &str, section: &Section, out: &mut Diagnostics) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        report!(out, error "E056" at section.value("bucket"), "{name:?} is not a valid bucket name";
            help: "use only letters, digits, - and _");
    }
}
