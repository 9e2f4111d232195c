//! How a connection to a server ended, or why there was none.

use crate::error::SecretError;
use crate::metrics::Ended;

/// How a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) ended: Ended,
    /// For people; a constant, so that it can be compared.
    pub(crate) why: &'static str,
    /// In the server's words, for the log.
    pub(crate) detail: Option<Box<str>>,
    /// Somebody has to change something before it can work.
    pub(crate) broken: bool,
}

impl End {
    pub(crate) const fn new(ended: Ended, why: &'static str) -> Self {
        Self {
            ended,
            why,
            detail: None,
            broken: false,
        }
    }

    /// Nothing gets better by waiting.
    pub(crate) const fn broken(ended: Ended, why: &'static str) -> Self {
        Self {
            ended,
            why,
            detail: None,
            broken: true,
        }
    }

    pub(crate) fn saying(mut self, detail: &str) -> Self {
        self.detail = (!detail.is_empty()).then(|| detail.into());
        self
    }

    pub(crate) const LOST: Self = Self::new(Ended::Lost, "the connection to the server was lost");
    pub(crate) const SILENT: Self = Self::new(Ended::Silent, "the server did not respond in time");
    pub(crate) const TLS: Self = Self::new(Ended::Tls, "the TLS handshake with the server failed");
    pub(crate) const UNREACHABLE: Self =
        Self::new(Ended::Unreachable, "the server cannot be reached");
    pub(crate) const NOT_NATS: Self = Self::new(
        Ended::Handshake,
        "the peer at this address is not a NATS server",
    );
    pub(crate) const BAD_LOGIN: Self =
        Self::broken(Ended::Refused, "the server rejected the credentials");
    pub(crate) const BAD_SEED: Self = Self::broken(
        Ended::Refused,
        "the nkey seed or credentials file is invalid",
    );
    pub(crate) const NO_HEADERS: Self =
        Self::broken(Ended::Unfit, "the server does not support message headers");
    pub(crate) const NO_INBOX: Self = Self::broken(
        Ended::Unfit,
        "no permission to subscribe to the reply inbox; allow it on the server or change nats.inbox_prefix",
    );
    pub(crate) const ASKED: Self = Self::new(Ended::Lost, "a reconnect was requested");
    pub(crate) const SHUTDOWN: Self = Self::new(Ended::Shutdown, "the gateway is shutting down");
    pub(crate) const LAME_DUCK: Self = Self::new(
        Ended::LameDuck,
        "the server is shutting down (lame duck mode)",
    );
}

impl From<SecretError> for End {
    fn from(error: SecretError) -> Self {
        let detail = match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };
        Self::broken(Ended::Tls, "cannot load the credentials or TLS files").saying(&detail)
    }
}
