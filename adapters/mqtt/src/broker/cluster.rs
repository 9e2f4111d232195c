//! Spreads the sessions of a broker over the shards of a cluster. See
//! `docs/decisions/0062-shards.md` and `docs/decisions/0063-between-shards.md`.
//!
//! The rest of the crate calls this module only in places marked `#[cfg(feature = "cluster")]`, and
//! through the items that `broker/standalone.rs` replaces.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `relay`, `handshake` | Pass each client from a front end to its shard |
//! | `remote` | The subscribers on other shards, and the queues to them |
//! | `router` | The part of a publish that concerns other shards |
//! | `retained` | Makes the retained messages of all shards converge |
//! | `wills` | Skips a will that a later message of the same device has overtaken |
//! | `mesh` | The tasks that exchange messages, filters and retained messages with other shards |
//! | `frames` | The encoding on the channels of `relay` and `mesh` |
//! | `forwarded` | A connection's publishes that wait for other shards |
//! | `balance` | Moves the messages of shared subscriptions between shards |
//! | `statistics` | Collects the counts of all shards for the `$SYS` topics |

mod balance;
mod forwarded;
mod frames;
mod handshake;
mod mesh;
mod relay;
mod remote;
mod retained;
mod router;
mod statistics;
mod wills;

use std::sync::Arc;

use weida_bridge::ComponentContext;
use weida_bridge::cluster::{PRIMARY_SHARD, Shard, ShardNetwork};

pub(crate) use self::forwarded::{ForwardedPublishes, first_reply};
pub(super) use self::handshake::{RelayHandshake, announce_login, relay_connection, serve_channel};
pub(crate) use self::mesh::Mesh;
pub(crate) use self::relay::{ListenerRole, ShardEnd};
use self::remote::{
    Audience, Content, ContentFrame, FilterChange, ForwardMode, Header, PublishFrame, ShareLoad,
};
pub(crate) use self::remote::{ForwardResult, Forwarded, Peers, RemoteGroup};
pub(super) use self::retained::RetainedVersions;
pub(crate) use self::router::{ForwardOptions, Scope};
pub(crate) use self::wills::{LiveWill, WillMark};
use super::router::Router;
use super::session::Journal;
use crate::config::ShareStrategy;

/// Returns the component's shard. A front end has none.
fn shard(cx: &ComponentContext) -> Option<Shard> {
    cx.process.cluster.as_ref()?.shard
}

/// Returns whether the component is one of the shards of a cluster.
pub(crate) fn is_shard(cx: &ComponentContext) -> bool {
    shard(cx).is_some()
}

/// Returns whether the component does the work that only one shard of a cluster may do.
pub(crate) fn is_primary(cx: &ComponentContext) -> bool {
    shard(cx).is_none_or(|shard| shard.index == PRIMARY_SHARD)
}

/// The shard that a server runs, and its view of the others.
#[derive(Debug)]
pub(crate) struct LocalShard {
    shard: Shard,
    network: Arc<ShardNetwork>,
    peers: Arc<Peers>,
}

impl LocalShard {
    /// Returns `None` unless the component is a shard.
    pub(crate) fn new(cx: &ComponentContext, journal: &Arc<dyn Journal>) -> Option<Self> {
        let cluster = cx.process.cluster.as_ref()?;
        let (shard, network) = (cluster.shard?, Arc::clone(&cluster.network));
        let peers = Arc::new(Peers::new(shard.index, network.shards(), journal));
        for other in peers.others() {
            peers.link(other).set_generation(shard.epoch >> 32);
        }
        Some(Self {
            shard,
            network,
            peers,
        })
    }

    /// Extends the router of the listener group `name` to the other shards.
    pub(crate) fn join(&self, router: Router, name: &Arc<str>, strategy: ShareStrategy) -> Router {
        self.peers.comparisons.request();
        router.with_remote(RemoteGroup::new(&self.peers, name, strategy))
    }
}
