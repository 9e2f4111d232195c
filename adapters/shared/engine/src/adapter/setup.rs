//! Broker descriptions that the `init` and `bridge` commands use to generate a configuration.

use crate::config::escape_variables;

/// The description of a kind of broker, for the commands that generate a configuration.
#[derive(Debug)]
pub struct BrokerSetup {
    /// The name of the first such broker in a generated file.
    pub name: &'static str,
    /// The product name shown to users, such as `NATS server`.
    pub product: &'static str,
    /// An example URL, for help texts.
    pub example: &'static str,
    /// The URL schemes that the command line accepts. The first is the usual one.
    pub schemes: &'static [UrlScheme],
    /// Whether a URL can have a path, such as a virtual host.
    pub has_path: bool,
    /// Whether the broker accepts a user name and password.
    pub has_login: bool,
    /// How to recognize a broker on the default port of the first scheme.
    pub greeting: Option<Greeting>,
    /// Returns extra lines for `[[broker]]`, given whether any route reads from or writes to the
    /// broker.
    pub broker_keys: fn(reads: bool, writes: bool) -> &'static str,
    /// How to generate the `from` table of a route that reads from the broker.
    pub source: EndSetup,
    /// How to generate the `to` table of a route that writes to the broker.
    pub sink: EndSetup,
    /// How `init --broker` connects this broker to other brokers with routes.
    pub join: JoinSetup,
    /// The gateway's listener for the same protocol, if `init` offers one.
    pub listener: Option<ListenerSetup>,
    /// Where to get the command-line clients that the suggested test commands use.
    pub clients: &'static str,
}

impl BrokerSetup {
    /// Returns whether routes cannot read from the broker. Its URL then names the destination, with
    /// any path and query, and only `bridge --to` accepts it.
    #[must_use]
    pub const fn is_destination_only(&self) -> bool {
        self.source.keys.is_empty()
    }
}

/// A URL scheme on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UrlScheme {
    /// The scheme as typed on the command line.
    pub name: &'static str,
    /// The scheme as written to the generated file.
    pub written: &'static str,
    /// The default port.
    pub port: Option<u16>,
    /// Whether it uses TLS.
    pub tls: bool,
}

impl UrlScheme {
    /// Describes a scheme without TLS.
    #[must_use]
    pub const fn plain(name: &'static str, port: u16) -> Self {
        Self {
            name,
            written: name,
            port: Some(port),
            tls: false,
        }
    }

    /// Describes a scheme with TLS.
    #[must_use]
    pub const fn tls(name: &'static str, port: u16) -> Self {
        Self {
            tls: true,
            ..Self::plain(name, port)
        }
    }
}

/// The first bytes that client and broker exchange, which identify the protocol.
#[derive(Debug, Clone, Copy)]
pub struct Greeting {
    /// The bytes that a client sends.
    pub request: &'static [u8],
    /// The prefix of the broker's response.
    pub response: &'static [u8],
}

/// A kind of source or destination at a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Field {
    /// A topic filter of a source, or the topic template of a destination.
    Topic,
    /// A queue.
    Queue,
    /// An exchange.
    Exchange,
    /// A stream.
    Stream,
}

/// The topics, queue, exchange or stream that a route reads from or writes to. Only
/// [`Field::Topic`] may occur more than once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection(pub Vec<(Field, String)>);

impl Selection {
    /// Returns the values of `field`.
    pub fn all(&self, field: Field) -> impl Iterator<Item = &str> {
        let entries = self.0.iter().filter(move |(name, _)| *name == field);
        entries.map(|(_, value)| value.as_str())
    }

    /// Returns the first value of `field`.
    #[must_use]
    pub fn get(&self, field: Field) -> Option<&str> {
        self.all(field).next()
    }

    /// Sets `field` to `value` unless it has a value.
    pub fn set_default(&mut self, field: Field, value: &str) {
        if self.get(field).is_none() {
            self.0.push((field, value.to_owned()));
        }
    }
}

/// How to generate the `from` or `to` table of a route.
#[derive(Debug)]
pub struct EndSetup {
    /// The accepted fields, each with its key in `from` or `to`.
    pub keys: &'static [(Field, &'static str)],
    /// The fields of which at least one is required. Empty if none is required.
    pub required_fields: &'static [Field],
    /// Fills in the fields that can be derived from the given ones.
    pub complete: fn(&mut Selection),
    /// The prompts of `init`, in order.
    pub questions: &'static [Question],
    /// Returns the default of `init` for each field that has one. With `is_one_broker`, the route
    /// reads and writes at the same broker, so it must not read its own messages.
    pub default: fn(is_one_broker: bool) -> &'static [(Field, &'static str)],
    /// Returns a shell command that publishes to this source, or subscribes at this destination.
    pub client: fn(&ClientTarget<'_>) -> Option<String>,
}

/// An interactive prompt of `init`.
#[derive(Debug, Clone, Copy)]
pub struct Question {
    /// The field that a non-empty answer sets.
    pub field: Field,
    /// The prompt text, with an example.
    pub text: &'static str,
    /// Whether a non-empty answer skips the remaining prompts.
    pub is_final: bool,
}

impl Question {
    /// Creates a prompt that never skips the following ones.
    #[must_use]
    pub const fn new(field: Field, text: &'static str) -> Self {
        Self {
            field,
            text,
            is_final: false,
        }
    }
}

/// How `init --broker URL#VALUE` generates the routes between a broker and the other brokers.
#[derive(Debug)]
pub struct JoinSetup {
    /// The field that `VALUE` sets.
    pub field: Field,
    /// The default of `VALUE`. `None` if the URL must have a value.
    pub default: Option<&'static str>,
    /// Whether several routes can each read a copy of the same messages.
    pub supports_fan_out: bool,
    /// The extra keys of `from` with which a message has the topic that it was written with.
    pub topic_keys: &'static [&'static str],
    /// The extra keys of `from` in routes to the gateway's own subscribers.
    pub source_keys: &'static [&'static str],
    /// Returns the extra keys of `to`, given `VALUE`. `None` if no route writes to the broker.
    pub sink_keys: Option<fn(&str) -> Vec<String>>,
    /// The extra keys of `to` in the route from weida peers.
    pub peer_keys: &'static [&'static str],
}

/// A listener that `init` can add.
#[derive(Debug)]
pub struct ListenerSetup {
    /// The flag of `init` that adds the listener, without the dashes.
    pub flag: &'static str,
    /// The listener's port in a container. It differs from the port of a broker on the same
    /// machine.
    pub port: u16,
    /// A container image with the command-line clients that the suggested test commands use.
    pub client_image: &'static str,
}

/// The parameters for a standard command-line client that tests a route's source or destination.
#[derive(Debug, Clone, Copy)]
pub struct ClientTarget<'a> {
    /// The host, without brackets.
    pub host: &'a str,
    /// The port.
    pub port: u16,
    /// Whether to use TLS.
    pub tls: bool,
    /// The URL, without a login.
    pub url: &'a str,
    /// The user name and the password, each as a shell word. The password must not become an
    /// argument of a program, because every user of the machine can read those.
    pub login: Option<(&'a str, &'a str)>,
    /// The topics, queue, exchange or stream that the route uses.
    pub selection: &'a Selection,
    /// The topic to publish, or the filter to subscribe to.
    pub topic: &'a str,
}

impl ClientTarget<'_> {
    /// The payload of a test message.
    pub const PAYLOAD: &'static str = "21.5";
}

/// Quotes `text` as one word of a POSIX shell, if it needs quotes.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |symbol: char| symbol.is_ascii_alphanumeric() || "./-_:".contains(symbol);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Quotes `text` as a TOML string on one line, in which no variable is expanded.
#[must_use]
pub fn toml_string(text: &str) -> String {
    let escape = |symbol: char| match symbol {
        '"' | '\\' => format!("\\{symbol}"),
        _ if symbol.is_control() => format!("\\u{:04X}", u32::from(symbol)),
        _ => symbol.to_string(),
    };
    let text = escape_variables(text);
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}
