//! How a connection to a server ended, or why there was none.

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
        self.detail = Some(detail.into());
        self
    }

    pub(crate) const LOST: Self = Self::new(Ended::Lost, "the connection to the server was lost");
    pub(crate) const ASKED: Self = Self::new(Ended::Lost, "a reconnect was requested");
    pub(crate) const SHUTDOWN: Self = Self::new(Ended::Shutdown, "the gateway is shutting down");
    pub(crate) const LAME_DUCK: Self = Self::new(
        Ended::LameDuck,
        "the server is shutting down (lame duck mode)",
    );
}
