//! The reason why a broker connection ended or could not be opened.

use std::fmt;
use std::time::Duration;

use weida_engine::adapter::ComponentError;
use weida_engine::config::Secret;
use weida_engine::sink::ConnectionEnd;
use weida_engine::{ConnectionState, Reason, remedy};

/// The category of a [`Disconnect`], and the `reason` label of `broker_disconnects_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisconnectKind {
    /// The host name is unknown, or the TCP connection failed or timed out.
    Unreachable,
    /// The TLS files could not be loaded, or the TLS handshake failed.
    Tls,
    /// The protocol's own handshake failed or timed out.
    Handshake,
    /// The broker rejected the login, or closed the connection with a reason.
    Refused,
    /// The connection ended without a reason.
    Lost,
    /// The broker did not respond to a ping.
    PingTimeout,
    /// The broker stopped acknowledging messages.
    Stalled,
    /// Another client connected with the same identity.
    TakenOver,
    /// The broker violated the protocol.
    ProtocolError,
    /// The broker named another server to connect to.
    Redirected,
    /// The broker announced that it is shutting down.
    LameDuck,
    /// The broker lacks a feature or resource that the route needs.
    Unsupported,
    /// An operator or a reload requested a new connection.
    Requested,
    /// The component is stopping. This ends the reconnect loop.
    Shutdown,
}

impl DisconnectKind {
    /// Returns the label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Tls => "tls",
            Self::Handshake => "handshake",
            Self::Refused => "refused",
            Self::Lost => "lost",
            Self::PingTimeout => "silent",
            Self::Stalled => "stalled",
            Self::TakenOver => "taken_over",
            Self::ProtocolError => "protocol_error",
            Self::Redirected => "redirected",
            Self::LameDuck => "lame_duck",
            Self::Unsupported => "unfit",
            Self::Requested => "asked",
            Self::Shutdown => "shutdown",
        }
    }
}

/// The delay before the next connection attempt. After a failed attempt, other servers are tried
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The configured exponential backoff.
    Backoff,
    /// The configured backoff, capped at this duration.
    AtMost(Duration),
    /// A backoff from 30 seconds to 10 minutes, so that a wrong password does not lock an account.
    Slow,
    /// Exactly this delay.
    After(Duration),
    /// No delay and no failover, for example to try another protocol version.
    Now,
}

/// The reason why a connection ended or could not be opened, and the retry policy for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disconnect {
    /// The category, for metrics.
    pub kind: DisconnectKind,
    /// A fixed description. A repeated reason is logged at debug level only.
    pub reason: &'static str,
    /// The error text of the broker or the operating system.
    pub detail: Option<String>,
    /// What an operator can do about it, if that is known. See [`Reason`].
    pub remedy: Option<&'static str>,
    /// Whether the error persists until an operator changes something.
    pub needs_operator: bool,
    /// Whether the connection transferred messages. If it also lasted a second, the next attempt
    /// starts without the backoff delay.
    pub made_progress: bool,
    /// Whether only one route is affected, so that the broker's status does not change.
    pub is_route_only: bool,
    /// Whether the description fits several mistakes, which [`diagnose`](Self::diagnose) can tell
    /// apart.
    pub is_vague: bool,
    /// The delay before the next attempt.
    pub retry: Retry,
}

impl Disconnect {
    /// The component is stopping.
    pub const SHUTDOWN: Self = Self::new(DisconnectKind::Shutdown, "the gateway is shutting down");
    /// An operator requested a reconnect.
    pub const REQUESTED: Self = Self::new(
        DisconnectKind::Requested,
        "an operator requested a reconnect",
    );
    /// The attempt took longer than `connect_timeout`.
    pub const TIMED_OUT: Self = Self::new(
        DisconnectKind::Unreachable,
        "the server did not respond within connect_timeout",
    )
    .with_remedy(remedy::START_SERVER)
    .vague();

    /// Creates a transient error. It is retried with backoff, or immediately if it was requested.
    #[must_use]
    pub const fn new(kind: DisconnectKind, reason: &'static str) -> Self {
        Self {
            kind,
            reason,
            detail: None,
            remedy: None,
            needs_operator: false,
            made_progress: false,
            is_route_only: false,
            is_vague: false,
            retry: match kind {
                DisconnectKind::Requested => Retry::Now,
                _ => Retry::Backoff,
            },
        }
    }

    /// Adds the error text of the broker or the operating system.
    #[must_use]
    pub fn with_detail(mut self, detail: impl fmt::Display) -> Self {
        self.detail = Some(Secret::redact_all(&detail.to_string()));
        self
    }

    /// Sets the remedy.
    #[must_use]
    pub const fn with_remedy(mut self, remedy: &'static str) -> Self {
        self.remedy = Some(remedy);
        self
    }

    /// Sets the remedy to `remedy`, unless there already is one.
    #[must_use]
    pub fn or_remedy(mut self, remedy: Option<&'static str>) -> Self {
        self.remedy = self.remedy.or(remedy);
        self
    }

    /// Sets the delay before the next attempt.
    #[must_use]
    pub const fn with_retry(mut self, retry: Retry) -> Self {
        self.retry = retry;
        self
    }

    /// Sets [`made_progress`](Self::made_progress).
    #[must_use]
    pub const fn with_progress(mut self, made_progress: bool) -> Self {
        self.made_progress = made_progress;
        self
    }

    /// Sets [`needs_operator`](Self::needs_operator).
    #[must_use]
    pub const fn broken(mut self) -> Self {
        self.needs_operator = true;
        self
    }

    /// Sets [`is_route_only`](Self::is_route_only).
    #[must_use]
    pub const fn route_only(mut self) -> Self {
        self.is_route_only = true;
        self
    }

    /// Sets [`is_vague`](Self::is_vague).
    pub(crate) const fn vague(mut self) -> Self {
        self.is_vague = true;
        self
    }

    /// Returns what the disconnect means for the messages in flight. Only a connection that ended
    /// without a reason can have been ended by one of them.
    #[must_use]
    pub const fn connection_end(&self) -> ConnectionEnd {
        match self.kind {
            DisconnectKind::Lost => ConnectionEnd::Lost,
            _ => ConnectionEnd::Interrupted,
        }
    }

    /// Returns the description with its detail and its remedy.
    #[must_use]
    pub fn to_reason(&self) -> Reason {
        Reason::from(self.to_string()).or_remedy(self.remedy)
    }

    /// Like [`to_reason`](Self::to_reason). `target` names the server or the object on it.
    #[must_use]
    pub fn reason_at(&self, target: impl fmt::Display) -> Reason {
        Reason::from(format!("{self} ({target})")).or_remedy(self.remedy)
    }

    /// Returns the error for a probe to report. Unlike `?`, this keeps the remedy.
    #[must_use]
    pub fn probe_error(&self, target: impl fmt::Display) -> ComponentError {
        ComponentError::from_reason(&self.reason_at(target))
    }

    /// Returns the state for a route to report. `target` names the server or the object on it.
    #[must_use]
    pub fn route_state(&self, target: impl fmt::Display) -> ConnectionState {
        let reason = self.reason_at(target);
        if self.needs_operator {
            ConnectionState::Failed(reason)
        } else {
            ConnectionState::Reconnecting(reason)
        }
    }
}

impl fmt::Display for Disconnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.detail.as_deref() {
            Some(detail) if detail != self.reason => write!(f, "{}: {detail}", self.reason),
            _ => f.write_str(self.reason),
        }
    }
}

impl std::error::Error for Disconnect {}
