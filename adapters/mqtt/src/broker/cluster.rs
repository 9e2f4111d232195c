//! Spreads the sessions of a broker over the shards of a cluster. See
//! `docs/decisions/0062-shards.md`.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `relay`, `handshake` | Pass each client from a front end to its shard |
//! | `remote` | The subscribers on other shards, and the queues to them |
//! | `mesh` | The tasks that exchange messages and filters with other shards |
//! | `forwarded` | A connection's publishes that wait for other shards |
//! | `balance` | Moves the messages of shared subscriptions between shards |

mod balance;
mod forwarded;
mod handshake;
mod mesh;
mod relay;
mod remote;

pub(crate) use self::forwarded::ForwardedPublishes;
pub(super) use self::handshake::{announce_login, relay_connection, serve_channel};
pub(crate) use self::mesh::Mesh;
pub(super) use self::relay::protocol::RelayedClient;
pub(crate) use self::relay::{ListenerRole, MAX_HANDSHAKES, ShardEnd};
pub(crate) use self::remote::{
    Audience, Exchange, ExchangeId, ForwardResult, Forwarded, Peers, RemoteGroup,
};
use self::remote::{FilterChange, Forward, ForwardMode, ShareLoad};
