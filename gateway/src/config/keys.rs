//! Every key the configuration knows, as data: type, bounds, whether this version has it, one line of documentation.
//!
//! The loader, the environment overrides, the reference page and the "not available" test all read this one table.
//! A key of a later version stands here as [`State::Later`]: it is refused by name, never ignored.

mod access;
mod amqp;
mod broker;
mod listen;
mod nats;
mod process;
mod route;
mod zmq;

pub(crate) use route::{DEAD_LETTER_TO, TO};

/// What a key holds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// Text.
    Str,
    /// Texts.
    StrList,
    /// IP addresses; `false` is none of them.
    Addresses,
    /// `true` or `false`.
    Bool,
    /// A whole number within bounds.
    Int(i64, i64),
    /// A number within bounds.
    Float(f64, f64),
    /// A text with a unit of time, within bounds in milliseconds.
    Duration(u64, u64),
    /// As [`Duration`](Self::Duration), from zero, or the word `never`.
    Expiry(u64),
    /// A text with a unit of bytes, within bounds in bytes.
    Size(u64, u64),
    /// One of some words.
    Choice(&'static [Word]),
    /// Several of some words.
    Choices(&'static [Word]),
    /// A table.
    Table(&'static [Key]),
    /// An array of tables.
    Tables(&'static [Key]),
    /// Anything: the check of that key decides, or it belongs to a later version.
    Any,
}

/// One word of a choice.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Word {
    pub(crate) word: &'static str,
    pub(crate) later: bool,
}

/// Whether this version has a key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum State {
    /// It does.
    Now,
    /// It doesn't, except for the values listed, which ask for what this version does anyway.
    Later(&'static [&'static str]),
    /// It is accepted with a warning and ignored; the text says why.
    Obsolete(&'static str),
    /// Its place is elsewhere; the text says where.
    Gone(&'static str),
}

/// One key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) state: State,
    /// Protocols of a `[[listen]]` it belongs to; empty = all.
    pub(crate) only: &'static [&'static str],
    /// Default as the reference page shows it.
    pub(crate) default: &'static str,
    pub(crate) doc: &'static str,
}

const fn now(name: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> Key {
    Key {
        name,
        kind,
        state: State::Now,
        only: &[],
        default,
        doc,
    }
}

const fn of(
    only: &'static [&'static str],
    name: &'static str,
    kind: Kind,
    default: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        name,
        kind,
        state: State::Now,
        only,
        default,
        doc,
    }
}

const fn later(name: &'static str, kind: Kind) -> Key {
    later_but(name, kind, &[])
}

const fn later_but(name: &'static str, kind: Kind, same: &'static [&'static str]) -> Key {
    Key {
        name,
        kind,
        state: State::Later(same),
        only: &[],
        default: "",
        doc: "",
    }
}

const fn obsolete(name: &'static str, kind: Kind, reason: &'static str) -> Key {
    Key {
        state: State::Obsolete(reason),
        ..now(name, kind, "", "")
    }
}

const fn gone(name: &'static str, place: &'static str) -> Key {
    Key {
        name,
        kind: Kind::Any,
        state: State::Gone(place),
        only: &[],
        default: "",
        doc: "",
    }
}

/// Two lists of keys as one table.
const fn joined<const N: usize>(one: &[Key], other: &[Key]) -> [Key; N] {
    let mut all = [one[0]; N];
    let mut at = 0;
    while at < N {
        all[at] = match at < one.len() {
            true => one[at],
            false => other[at - one.len()],
        };
        at += 1;
    }
    all
}

const fn has(word: &'static str) -> Word {
    Word { word, later: false }
}

const fn soon(word: &'static str) -> Word {
    Word { word, later: true }
}

/// Longest time any key takes: a year. Longer is a slip of the pen, and sums of times stay far from their limits.
const YEAR: u64 = 365 * 24 * 3600 * 1000;
const HOUR: u64 = 3600 * 1000;
const DAY: u64 = 24 * HOUR;
const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;
/// Largest payload: what an MQTT packet can hold.
pub(super) const MAX_MESSAGE: u64 = 255 * MIB;
const MQTT: &[&str] = &["mqtt"];
const WEIDA: &[&str] = &["weida"];
const ZMQ: &[&str] = &["zmq"];
const NATS: &[&str] = &["nats"];
/// Brokers that are spoken to over `tls`.
const SERVERS: &[&str] = &["mqtt", "amqp091", "amqp10", "nats"];
/// Whatever has clients that log in.
const CLIENTS: &[&str] = &["mqtt", "amqp10", "zmq"];
const AMQP10: &[&str] = &["amqp10"];
const AMQP091: &[&str] = &["amqp091"];
/// Brokers that speak one of the two.
const AMQP: &[&str] = &["amqp091", "amqp10"];
/// Listeners whose clients may come back to what they left.
const SESSIONS: &[&str] = &["mqtt", "amqp10"];
/// Listeners that may serve TLS.
const TLS_LISTENERS: &[&str] = &["mqtt", "amqp10"];

use access::{CREDENTIAL, GRANT, TENANT};
use broker::BROKER;
use listen::LISTEN;
use process::{ADMIN, GATEWAY, IDENTITY, LIMITS, STORE, TELEMETRY};
use route::ROUTE;

/// The whole document.
pub(crate) const ROOT: &[Key] = &[
    now("gateway", Kind::Table(GATEWAY), "", "The process itself."),
    now(
        "identity",
        Kind::Table(IDENTITY),
        "",
        "The only thing weida peers see of this process.",
    ),
    now(
        "listen",
        Kind::Tables(LISTEN),
        "",
        "One bound address each, and what is served there.",
    ),
    now(
        "broker",
        Kind::Tables(BROKER),
        "",
        "One existing MQTT or AMQP broker or NATS server each, or one ZeroMQ socket, which we dial.",
    ),
    now(
        "route",
        Kind::Tables(ROUTE),
        "",
        "One source, one destination each.",
    ),
    now(
        "credential",
        Kind::Tables(CREDENTIAL),
        "",
        "Password files.",
    ),
    now(
        "grant",
        Kind::Tables(GRANT),
        "",
        "Who may do what. Denied by default; the first grant whose `who` and `listen` match decides alone.",
    ),
    now("limits", Kind::Table(LIMITS), "", "Bounds of the process."),
    now(
        "admin",
        Kind::Table(ADMIN),
        "",
        "Health and metrics over HTTP.",
    ),
    now("telemetry", Kind::Table(TELEMETRY), "", "Logs and traces."),
    now(
        "tenant",
        Kind::Tables(TENANT),
        "",
        "What the listeners and routes with one `tenant` may have together.",
    ),
    now(
        "store",
        Kind::Table(STORE),
        "",
        "What outlives the process: MQTT sessions, their queues and wills, retained messages.",
    ),
    later("ha", Kind::Table(&[])),
];

/// A key of a table by its name.
pub(crate) fn find(keys: &'static [Key], name: &str) -> Option<&'static Key> {
    keys.iter().find(|key| key.name == name)
}
