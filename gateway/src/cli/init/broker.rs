//! What a person says about a broker, in one address: `SCHEME://[USER@]HOST[:PORT][/VHOST][#WHAT_IS_READ]`.

/// What kind of broker it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Mqtt,
    /// 0-9-1, as RabbitMQ speaks it.
    Amqp,
    /// 1.0.
    Amqp10,
    Nats,
    /// A publisher; ZeroMQ has no broker.
    Zmq,
}

/// One broker that is there already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Broker {
    pub(super) kind: Kind,
    /// In the file, and in the paths of its routes.
    pub(super) name: String,
    /// As the file has it: without the user, and without what is read.
    pub(super) url: String,
    /// `HOST:PORT`.
    pub(super) host: String,
    pub(super) user: Option<String>,
    /// A filter, an exchange, a subject or a prefix.
    pub(super) reads: String,
}

/// How an address is written, for whoever wrote another one.
pub(super) const FORMS: &str =
    "`mqtt://HOST`, `amqp://HOST`, `nats://HOST` or, for a ZeroMQ publisher, `tcp://HOST:PORT`";

/// What an address begins with, what it stands for, and its usual port.
const SCHEMES: [(&str, Kind, Option<u16>); 9] = [
    ("mqtt", Kind::Mqtt, Some(1883)),
    ("mqtts", Kind::Mqtt, Some(8883)),
    ("amqp", Kind::Amqp, Some(5672)),
    ("amqps", Kind::Amqp, Some(5671)),
    ("amqp10", Kind::Amqp10, Some(5672)),
    ("amqp10s", Kind::Amqp10, Some(5671)),
    ("nats", Kind::Nats, Some(4222)),
    ("tls", Kind::Nats, Some(4222)),
    ("tcp", Kind::Zmq, None),
];

/// Why an address is none.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AddressError {
    #[error("invalid broker URL: expected {FORMS}")]
    Form,
    #[error("ZeroMQ has no default port: use `tcp://HOST:PORT`")]
    NoPort,
    #[error("the port must be a number from 1 to 65535")]
    Port,
    #[error(
        "do not put a password in the URL, because other local users can see command-line arguments; use --password-file"
    )]
    Password,
    #[error("the user before `@` must not be empty, and a ZeroMQ URL takes no user")]
    User,
    #[error(
        "the topic filter, exchange, subject, address or prefix must not be empty or contain spaces, quotes or backslashes"
    )]
    Reads,
    #[error("an AMQP 1.0 URL needs the address to read from: `amqp10://HOST#ADDRESS`")]
    NoNode,
}

impl Kind {
    /// In the file, for the first of its kind.
    const fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Amqp => "amqp",
            Self::Amqp10 => "amqp10",
            Self::Nats => "nats",
            Self::Zmq => "zmq",
        }
    }

    /// What is read when nobody says so: everything, where that disturbs nobody.
    pub(super) const fn reads(self) -> &'static str {
        match self {
            Self::Mqtt => "#",
            // Every RabbitMQ has it.
            Self::Amqp => "amq.topic",
            // `>` has the answers to everybody's requests, and what the server tells itself.
            Self::Nats => "weida.>",
            // A node has an address of its own in every broker.
            Self::Amqp10 | Self::Zmq => "",
        }
    }

    /// What that is called.
    pub(super) const fn reads_what(self) -> &'static str {
        match self {
            Self::Mqtt => "topic filter",
            Self::Amqp => "exchange",
            Self::Amqp10 => "address",
            Self::Nats => "subject",
            Self::Zmq => "prefix",
        }
    }

    /// Whether weida peers can send there.
    pub(super) const fn takes(self) -> bool {
        !matches!(self, Self::Amqp10 | Self::Zmq)
    }
}

impl Broker {
    pub(super) fn parse(address: &str) -> Result<Self, AddressError> {
        let (scheme, rest) = address.trim().split_once("://").ok_or(AddressError::Form)?;
        let known = SCHEMES.iter().find(|(it, ..)| *it == scheme);
        let &(_, kind, port) = known.ok_or(AddressError::Form)?;
        // A filter of MQTT may have a `#` of its own, and it is the last character then.
        let (place, reads) = match rest.split_once('#') {
            Some((place, reads)) => (place, Some(reads)),
            None => (rest, None),
        };
        // A password with a `#` would pass for a port and what is read.
        if reads.is_some_and(|it| it.contains('@')) && has_odd_port(place) {
            return Err(AddressError::Password);
        }
        let (user, place) = match place.rsplit_once('@') {
            Some((user, _)) if user.contains(':') => return Err(AddressError::Password),
            Some((user, place)) => (Some(user.to_owned()), place),
            None => (None, place),
        };
        if user
            .as_deref()
            .is_some_and(|it| kind == Kind::Zmq || it.is_empty())
        {
            return Err(AddressError::User);
        }
        // Only AMQP has something behind the host.
        let (place, vhost) = match place.split_once('/') {
            Some((place, vhost))
                if matches!(kind, Kind::Amqp | Kind::Amqp10) && !vhost.is_empty() =>
            {
                (place, format!("/{vhost}"))
            }
            Some((place, "")) => (place, String::new()),
            Some(_) => return Err(AddressError::Form),
            None => (place, String::new()),
        };
        let is_plain = |it: char| it.is_ascii_alphanumeric() || ".-_:[]%/".contains(it);
        if place.is_empty() || !place.chars().chain(vhost.chars()).all(is_plain) {
            return Err(AddressError::Form);
        }
        if has_odd_port(place) {
            return Err(AddressError::Port);
        }
        // An IPv6 address has colons of its own, in brackets.
        let end = place.rsplit(']').next().unwrap_or_default();
        let host = match (end.contains(':'), port) {
            (true, _) => place.to_owned(),
            (false, Some(port)) => format!("{place}:{port}"),
            (false, None) => return Err(AddressError::NoPort),
        };
        if kind == Kind::Amqp10 && reads.is_none() {
            return Err(AddressError::NoNode);
        }
        // The configuration says which of the two it is beside the address.
        let scheme = scheme.replace("amqp10", "amqp");
        let mut broker = Self {
            kind,
            name: kind.name().to_owned(),
            url: format!("{scheme}://{host}{vhost}"),
            host,
            user,
            reads: kind.reads().to_owned(),
        };
        reads.map_or(Ok(()), |it| broker.read(it))?;
        Ok(broker)
    }

    /// Whether its address means the machine, or the container, of whoever dials it.
    pub(super) fn is_local(&self) -> bool {
        let address = self.host.parse::<std::net::SocketAddr>();
        self.host.starts_with("localhost:") || address.is_ok_and(|it| it.ip().is_loopback())
    }

    /// Whether both are written at the same place, as far as their addresses tell.
    pub(super) fn is_twin_of(&self, other: &Self) -> bool {
        let url = |it: &Self| it.url.replace("://localhost:", "://127.0.0.1:");
        let shares_names = match self.kind {
            Kind::Mqtt | Kind::Nats => true,
            Kind::Amqp => self.reads == other.reads,
            Kind::Amqp10 | Kind::Zmq => false,
        };
        // Another user may have names of its own: an account of NATS has.
        shares_names && (self.kind, &self.user, url(self)) == (other.kind, &other.user, url(other))
    }

    /// Says what is read there.
    pub(super) fn read(&mut self, what: &str) -> Result<(), AddressError> {
        let is_odd = |it: char| it.is_whitespace() || it.is_control() || "\"'\\".contains(it);
        if what.is_empty() || what.contains(is_odd) {
            return Err(AddressError::Reads);
        }
        what.clone_into(&mut self.reads);
        Ok(())
    }
}

/// An address that was refused, fit for a log: a password may be anywhere in front of its last `@`.
pub(super) fn without_login(address: &str) -> String {
    match address.rsplit_once('@') {
        Some((_, place)) => format!("...@{place}"),
        None => address.to_owned(),
    }
}

fn has_odd_port(place: &str) -> bool {
    let host = place.split('/').next().unwrap_or_default();
    let end = host.rsplit(']').next().unwrap_or_default();
    end.split_once(':')
        .is_some_and(|(_, port)| !matches!(port.parse::<u16>(), Ok(1..)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_says_what_is_there() {
        let broker = Broker::parse("mqtts://gw@[::1]").unwrap();
        assert_eq!(
            (&*broker.url, &*broker.host),
            ("mqtts://[::1]:8883", "[::1]:8883")
        );
        assert_eq!(broker.user.as_deref(), Some("gw"));
        for (address, kind, url, reads) in [
            ("tcp://feed:5556", Kind::Zmq, "tcp://feed:5556", ""),
            ("mqtt://h#plant/#", Kind::Mqtt, "mqtt://h:1883", "plant/#"),
            (
                "amqp://h/orders",
                Kind::Amqp,
                "amqp://h:5672/orders",
                "amq.topic",
            ),
            ("amqps://h/#events", Kind::Amqp, "amqps://h:5671", "events"),
            (
                "amqp10s://h#/queues/a",
                Kind::Amqp10,
                "amqps://h:5671",
                "/queues/a",
            ),
            ("mqtt://h:1#a@b", Kind::Mqtt, "mqtt://h:1", "a@b"),
            ("nats://h", Kind::Nats, "nats://h:4222", "weida.>"),
            ("tls://h:1#a.>", Kind::Nats, "tls://h:1", "a.>"),
        ] {
            let broker = Broker::parse(address).unwrap();
            let found = (broker.kind, &*broker.url, &*broker.reads);
            assert_eq!(found, (kind, url, reads), "{address}");
        }
    }

    #[test]
    fn what_is_no_address_is_told_apart() {
        for (wrong, why) in [
            ("", AddressError::Form),
            ("feed", AddressError::Form),
            ("http://x", AddressError::Form),
            ("mqtt://", AddressError::Form),
            ("mqtt://a\"b", AddressError::Form),
            ("nats://h/orders", AddressError::Form),
            ("tcp://feed", AddressError::NoPort),
            ("tcp://a@b:1", AddressError::User),
            ("mqtt://@b:1", AddressError::User),
            ("amqp://u:p@h", AddressError::Password),
            ("amqp://u:p#q@h", AddressError::Password),
            ("mqtt://h:65536", AddressError::Port),
            ("amqp10://h", AddressError::NoNode),
            ("nats://h#", AddressError::Reads),
            ("nats://h#a\"b", AddressError::Reads),
        ] {
            assert_eq!(Broker::parse(wrong), Err(why), "{wrong}");
        }
    }
}
