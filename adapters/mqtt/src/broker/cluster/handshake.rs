//! The two halves of a client's handshake in a cluster.

mod front_end;
mod shard;

use std::net::IpAddr;

use weida_bridge::access::auth::{AdmitError, Permit};

pub(crate) use self::front_end::relay_connection;
pub(crate) use self::shard::{announce_login, serve_channel};
use super::relay::protocol::RelayedClient;

/// The state that a handshake has only in a cluster.
#[derive(Default)]
pub(crate) struct RelayHandshake {
    /// At a front end, counts the connection until it has sent CONNECT.
    pub(crate) silent_permit: Option<Permit>,
    /// At a front end, the CONNECT packet as it was received.
    pub(crate) raw_connect: Vec<u8>,
    /// In a shard, the front end's description of the client.
    pub(crate) client: Option<RelayedClient>,
}

impl RelayHandshake {
    /// Returns whether the front end that relays the client has reached its session limit.
    pub(crate) fn is_front_end_full(&self) -> bool {
        self.client.iter().any(|client| client.is_front_end_full)
    }

    /// Applies the address of a PROXY header to the silent permit. `admitted` is the result for the
    /// connection's main permit. If either fails, the silent permit is released.
    pub(crate) fn set_address(
        &mut self,
        admitted: Result<(), AdmitError>,
        address: IpAddr,
    ) -> Result<(), AdmitError> {
        let mut silent = self.silent_permit.iter();
        let result =
            admitted.and_then(|()| silent.try_for_each(|permit| permit.set_address(address)));
        result.inspect_err(|_| self.silent_permit = None)
    }
}
