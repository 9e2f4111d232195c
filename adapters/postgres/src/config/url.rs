//! Connection URLs as libpq reads them, and as providers hand them out.

use tokio_postgres::config::ChannelBinding;
use weida_engine::config::BrokerConfig;
use weida_net::{BrokerUrl, UrlError, UrlParts, UrlSyntax};

/// The two schemes mean the same. [`Address::parse`] decides on TLS.
const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "postgres",
    plain_port: 5432,
    tls_scheme: "postgresql",
    tls_port: 5432,
    has_path: true,
    websocket: None,
};

/// The parameters that providers add for other clients.
const IGNORED: [&str; 8] = [
    "connect_timeout",
    "connection_limit",
    "gssencmode",
    "pgbouncer",
    "pool_timeout",
    "sslnegotiation",
    "supa",
    "target_session_attrs",
];

/// One URL of a server.
#[derive(Debug)]
pub(crate) struct Address {
    /// The path is the database.
    pub(crate) url: BrokerUrl,
    pub(crate) user: Option<String>,
    pub(crate) options: Option<String>,
    pub(crate) application_name: String,
    pub(crate) channel_binding: ChannelBinding,
    /// The parameters that have no effect.
    pub(crate) ignored: Vec<String>,
}

/// The reason why a URL is invalid. It repeats no value, because that may be a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("the URL must not contain a password")]
    Password,
    #[error("the URL and `username` name different users")]
    TwoUsers,
    #[error("the URL has an unknown `sslmode`")]
    Mode,
    #[error("`sslmode=no-verify` is not supported, because certificates are always verified")]
    NoVerify,
    #[error("the URL has an unknown `channel_binding`")]
    Binding,
    #[error("`channel_binding=require` needs TLS")]
    BindingWithoutTls,
    #[error("the URL must not name a schema")]
    Schema,
    #[error("the URL has an `@` after its host")]
    AtSign,
    #[error("the URL must not name a certificate or key")]
    File,
    #[error("the URL has the unknown parameter {0:?}")]
    Parameter(String),
}

impl AddressError {
    pub(crate) const fn help(&self) -> &'static str {
        match self {
            Self::Url(_) => "write postgres://HOST:PORT/DATABASE, and several servers as a list",
            Self::Password => "remove it from the URL, and set `password_env` or `password_file`",
            Self::TwoUsers => "remove one of them",
            Self::Mode => "write `sslmode=require` or `sslmode=disable`",
            Self::NoVerify => "write `sslmode=require`, and set `tls.ca_file` to the server's CA",
            Self::Binding => "write `channel_binding=require`, or remove the parameter",
            Self::BindingWithoutTls => "write `sslmode=require`, or remove `channel_binding`",
            Self::Schema => "remove `schema`, and write `to.table = \"SCHEMA.TABLE\"`",
            Self::AtSign => "write it as `%40`",
            Self::File => "set `tls.ca_file`, `tls.cert_file` or `tls.key_file` instead",
            Self::Parameter(_) => {
                "use only `sslmode`, `channel_binding`, `options` and `application_name`"
            }
        }
    }
}

impl Address {
    /// Parses one of the URLs of `broker`.
    pub(crate) fn parse(text: &str, broker: &BrokerConfig) -> Result<Self, AddressError> {
        let mut parts = UrlParts::new(text);
        let user = parts.login.unwrap_or_default();
        // In `db:5432/plant?user=me@corp`, the colon starts no password.
        if user.contains("?user=") || user.contains("&user=") {
            return Err(AddressError::AtSign);
        }
        if user.contains(':') || user.contains("password=") {
            return Err(AddressError::Password);
        }
        if user.contains(['/', '?']) {
            return Err(UrlError::Trailing.into());
        }
        let mut user = parts.take_login().0.unwrap_or_default();
        let query = std::mem::take(&mut parts.query).trim_start_matches('?');
        let mut address = Self {
            url: URLS.parse_parts(&parts)?,
            user: broker.username.clone(),
            options: None,
            application_name: "weida-gateway".to_owned(),
            // A proxy that ends TLS with a certificate of its own would break the binding.
            channel_binding: ChannelBinding::Disable,
            ignored: Vec::new(),
        };
        address.url.tls = broker.tls.is_some();
        let mut is_tls_disabled = false;
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match (&*name, &*value) {
                ("sslmode", "disable") => {
                    address.url.tls = false;
                    is_tls_disabled = true;
                }
                ("sslmode", "allow" | "prefer" | "require" | "verify-ca" | "verify-full")
                | ("sslrootcert", "system")
                | ("ssl", "true") => address.url.tls = true,
                ("sslmode", "no-verify") => return Err(AddressError::NoVerify),
                ("schema", _) => return Err(AddressError::Schema),
                ("sslmode", _) => return Err(AddressError::Mode),
                ("sslrootcert" | "sslcert" | "sslkey", _) => return Err(AddressError::File),
                ("password", _) => return Err(AddressError::Password),
                ("channel_binding", mode) => address.channel_binding = channel_binding(mode)?,
                ("user", _) => user = value.into_owned(),
                ("options", _) => address.options = Some(value.into_owned()),
                ("application_name", _) => address.application_name = value.into_owned(),
                (name, _) if IGNORED.contains(&name) => address.ignored.push(name.to_owned()),
                (name, _) => return Err(AddressError::Parameter(name.to_owned())),
            }
        }
        if address.channel_binding == ChannelBinding::Require {
            if is_tls_disabled {
                return Err(AddressError::BindingWithoutTls);
            }
            address.url.tls = true;
        }
        if !user.is_empty() && *address.user.get_or_insert_with(|| user.clone()) != user {
            return Err(AddressError::TwoUsers);
        }
        Ok(address)
    }
}

fn channel_binding(mode: &str) -> Result<ChannelBinding, AddressError> {
    match mode {
        "disable" => Ok(ChannelBinding::Disable),
        "prefer" => Ok(ChannelBinding::Prefer),
        "require" => Ok(ChannelBinding::Require),
        _ => Err(AddressError::Binding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Address, AddressError> {
        Address::parse(text, &BrokerConfig::default())
    }

    #[test]
    fn url_of_a_provider_is_understood() {
        let query = "sslmode=require&channel_binding=require&options=endpoint%3Dep-1";
        let address = parse(&format!("postgresql://me%40corp@db/plant?{query}")).unwrap();
        assert_eq!(address.url.to_string(), "postgresql://db:5432/plant");
        assert_eq!(address.user.unwrap(), "me@corp");
        assert_eq!(address.options.unwrap(), "endpoint=ep-1");
        assert_eq!(address.channel_binding, ChannelBinding::Require);
    }

    #[test]
    fn required_channel_binding_means_tls() {
        let is_tls = |query: &str| {
            parse(&format!("postgres://db?channel_binding={query}")).map(|to| to.url.tls)
        };
        assert_eq!(is_tls("require"), Ok(true));
        assert_eq!(is_tls("prefer"), Ok(false));
        assert_eq!(is_tls("required"), Err(AddressError::Binding));
        let plain = is_tls("require&sslmode=disable");
        assert_eq!(plain, Err(AddressError::BindingWithoutTls));
    }

    #[test]
    fn habits_of_other_clients_get_their_own_errors() {
        let error = |query: &str| parse(&format!("postgres://db:5432/a?{query}")).unwrap_err();
        assert_eq!(error("sslmode=no-verify"), AddressError::NoVerify);
        assert_eq!(error("schema=public"), AddressError::Schema);
        assert_eq!(error("user=me@corp"), AddressError::AtSign);
    }

    #[test]
    fn every_mode_but_disable_means_tls_and_a_typo_is_an_error() {
        let is_tls = |query: &str| parse(&format!("postgresql://db{query}")).map(|to| to.url.tls);
        assert_eq!(is_tls(""), Ok(false));
        assert_eq!(is_tls("?sslmode=disable"), Ok(false));
        for mode in ["allow", "prefer", "require", "verify-ca", "verify-full"] {
            assert_eq!(is_tls(&format!("?sslmode={mode}")), Ok(true));
        }
        assert_eq!(is_tls("?sslmode=required"), Err(AddressError::Mode));
        assert!(is_tls("?ssl_mode=require").is_err());
    }
}
