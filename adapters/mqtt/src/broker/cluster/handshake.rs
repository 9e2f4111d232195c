//! The two halves of a client's handshake in a cluster.

mod front_end;
mod shard;

pub(crate) use self::front_end::relay_connection;
pub(crate) use self::shard::{announce_login, serve_channel};
