//! The listeners under attack, and their minimal configurations.

use std::net::SocketAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listener {
    Mqtt,
    Amqp,
    Zmq,
    Weida,
    Http,
    Admin,
}

/// How clients log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Login {
    /// With a password, an admin token or a pinned key.
    Secret,
    /// With a certificate from a trusted authority.
    Certificate,
    /// With a JSON Web Token as the password.
    Token,
}

/// What clients do at the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Publish,
    Subscribe,
}

impl Listener {
    pub(crate) const ALL: [Self; 6] = [
        Self::Mqtt,
        Self::Amqp,
        Self::Zmq,
        Self::Weida,
        Self::Http,
        Self::Admin,
    ];

    /// Returns the value of the `protocol` key.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Amqp => "amqp10",
            Self::Zmq => "zmq",
            Self::Weida => "weida",
            Self::Http => "http",
            Self::Admin => "admin",
        }
    }

    pub(crate) const fn supports(self, login: Login) -> bool {
        match login {
            Login::Secret => true,
            Login::Certificate => !matches!(self, Self::Zmq),
            Login::Token => !matches!(self, Self::Weida | Self::Admin),
        }
    }

    /// Returns whether each request has a login of its own, and there are no subscribers.
    pub(crate) const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Admin)
    }

    /// Returns the table of a listener named `tested`, or of the admin API.
    pub(crate) fn table(self, address: SocketAddr, login: Login, direction: Direction) -> String {
        const TLS: &str =
            "cert_file = 'server.pem', key_file = 'server.key', client_ca_file = 'clients.pem'";
        let mut keys = match (self, login) {
            (Self::Admin, Login::Certificate) => TLS.replace(", ", "\n"),
            (Self::Admin, _) => "token_file = 'tokens'".to_owned(),
            (Self::Weida, _) => String::new(),
            (_, Login::Secret) => "auth = ['password']".to_owned(),
            (_, Login::Token) => "auth = ['jwt']".to_owned(),
            (_, Login::Certificate) => format!("auth = ['client-cert']\ntls = {{ {TLS} }}"),
        };
        if self == Self::Zmq {
            keys += match direction {
                Direction::Publish => "\npattern = 'pull'",
                Direction::Subscribe => "\npattern = 'pub'",
            };
        }
        if self == Self::Amqp {
            // The clients send no heartbeats, and an idle close would pass for a revocation.
            keys += "\namqp.idle_timeout = '1h'";
        }
        let protocol = self.name();
        let scheme = if self == Self::Zmq { "tcp://" } else { "" };
        let head = match self {
            Self::Admin => "[admin]".to_owned(),
            _ => format!("[[listener]]\nname = 'tested'\nprotocol = '{protocol}'"),
        };
        format!("{head}\nbind = '{scheme}{address}'\n{keys}\n")
    }

    /// Returns the keys of the route's end at this listener, and the ACL entry that allows its use.
    pub(crate) const fn route_end(self, direction: Direction) -> (&'static str, &'static str) {
        match (self, direction) {
            (Self::Mqtt, Direction::Publish) => ("listener = 'tested', topic = 'data'", "data"),
            (Self::Mqtt, Direction::Subscribe) => ("listener = 'tested', topic = 'data'", "data"),
            (Self::Amqp, _) => ("listener = 'tested', address = 'data'", "data"),
            (Self::Zmq, _) => ("listener = 'tested'", ""),
            (Self::Weida, _) => ("weida = '/data'", "/data"),
            (Self::Http, _) => ("listener = 'tested'", "data"),
            // The route is only there to be resumed.
            (Self::Admin, _) => ("listener = 'probe', topic = 'unused'", ""),
        }
    }
}
