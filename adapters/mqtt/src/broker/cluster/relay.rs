//! The roles of a listener in a cluster with several shards.
//!
//! ```text
//! client --TCP, TLS, WebSocket--> front end --channel--> shard of the client ID
//! ```
//!
//! The front end owns the socket and applies the connection limits. The shard authenticates the
//! client and serves its session. The front end counts a connection as accepted. Its outcome is
//! counted by the shard, or by the front end if no shard has accepted it.

mod front_end;
mod pipe;
pub(crate) mod protocol;
mod shard_end;

use std::sync::Arc;
use std::time::Duration;

use weida_bridge::ComponentContext;
use weida_bridge::access::auth::Admission;
use weida_bridge::config::Count;

pub(crate) use self::front_end::FrontEnd;
pub(crate) use self::pipe::relay;
pub(crate) use self::shard_end::ShardEnd;
use crate::config::Limits;

/// The upper bound of `limits.max_handshakes`.
const MAX_HANDSHAKES: usize = 65_536;
/// The shortest drain of a front end. The gateway's own deadline still applies.
const MIN_FRONT_END_DRAIN: Duration = Duration::from_secs(5);
/// The shortest time for a shard's connections to close. An aborted one gets no DISCONNECT.
const MIN_SHARD_DRAIN: Duration = Duration::from_secs(1);

/// The part of a connection's life that a listener handles. It outlasts reloads.
#[derive(Debug, Clone)]
pub(crate) enum ListenerRole {
    /// The listener has both the sockets and the sessions.
    Standalone,
    FrontEnd(Arc<FrontEnd>),
    Shard(Arc<ShardEnd>),
}

impl ListenerRole {
    pub(crate) fn new(cx: &ComponentContext, listener: &str) -> Self {
        let Some(cluster) = &cx.process.cluster else {
            return Self::Standalone;
        };
        let network = Arc::clone(&cluster.network);
        let service = format!("mqtt/listener/{listener}");
        match cluster.shard {
            None => Self::FrontEnd(Arc::new(FrontEnd::new(network, service))),
            Some(shard) => Self::Shard(Arc::new(ShardEnd::new(network, service, shard.index))),
        }
    }

    /// Returns whether the listener binds its address.
    pub(crate) const fn has_socket(&self) -> bool {
        !matches!(self, Self::Shard(_))
    }

    /// Returns whether the session of `client_id` belongs here.
    pub(crate) fn owns(&self, client_id: &str) -> bool {
        match self {
            Self::Standalone => true,
            Self::FrontEnd(_) => false,
            Self::Shard(shard) => shard.owns(client_id),
        }
    }

    /// Returns how long connections may take to close at shutdown. In a cluster, `configured` is
    /// short enough for a handover, which does not wait for the front end.
    pub(crate) fn drain_timeout(&self, configured: Duration) -> Duration {
        match self {
            Self::Standalone => configured,
            Self::FrontEnd(_) => configured.max(MIN_FRONT_END_DRAIN),
            Self::Shard(_) => configured.max(MIN_SHARD_DRAIN),
        }
    }

    /// Returns the most connections that may be in their handshake.
    pub(crate) fn max_handshakes(&self, limits: &Limits) -> usize {
        match self {
            Self::Standalone | Self::FrontEnd(_) => limits.max_handshakes.get(),
            Self::Shard(_) => MAX_HANDSHAKES,
        }
    }

    /// Applies the configured connection limits to the listener's `admission`.
    pub(crate) fn set_limits(&self, admission: &Admission, limits: &Limits) {
        match self {
            Self::Standalone => admission.set_limits(limits),
            Self::FrontEnd(front_end) => front_end.set_limits(admission, limits),
            // They depend on the number of front ends, so each connection sets them.
            Self::Shard(_) => {}
        }
    }

    /// Closes the connections of a listener that a reload has removed, if their sessions are in
    /// other components.
    pub(crate) fn close_relays(&self) {
        if let Self::FrontEnd(front_end) = self {
            front_end.removed.cancel();
        }
    }
}

/// Returns `limits` with `factor` times as many pending connections.
fn with_more_handshakes(limits: &Limits, factor: usize) -> Limits {
    let max = (limits.max_handshakes.get() * factor).min(MAX_HANDSHAKES);
    Limits {
        max_handshakes: Count::new(max as u64),
        ..limits.clone()
    }
}

/// Returns `limits` without the rates and the limit per address, which the front end's main
/// admission has already applied.
fn without_rates(limits: Limits) -> Limits {
    const UNLIMITED: Count<1, 1_000_000> = Count::new(1_000_000);
    Limits {
        max_connections_per_ip: UNLIMITED,
        new_connections_per_second: UNLIMITED,
        new_connections_per_second_per_ip: UNLIMITED,
        ..limits
    }
}
