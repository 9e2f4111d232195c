//! The sockets that the service manager opens for listeners (socket activation).
//!
//! They stay open while the process restarts, so that no client is refused.

use std::collections::BTreeMap;

use listenfd::ListenFd;
use weida_engine::adapter::InheritedSocket;

/// The inherited sockets, by listener name.
#[derive(Debug, Default)]
pub struct Sockets(pub(crate) BTreeMap<String, InheritedSocket>);

impl Sockets {
    /// Takes the sockets that `LISTEN_FDS` and `LISTEN_FDNAMES` describe.
    ///
    /// This removes variables from the environment, so call it before starting any thread.
    #[must_use]
    pub fn from_environment() -> Self {
        let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let mut fds = ListenFd::from_env();
        let names = names.split(':').take(fds.len()).enumerate();
        let sockets = names.filter_map(|(index, name)| {
            let socket = None
                .or_else(|| fds.take_tcp_listener(index).ok()?.map(InheritedSocket::Tcp))
                .or_else(|| {
                    fds.take_unix_listener(index)
                        .ok()?
                        .map(InheritedSocket::Unix)
                })
                .or_else(|| fds.take_udp_socket(index).ok()?.map(InheritedSocket::Udp));
            Some((name.to_owned(), socket?))
        });
        Self(sockets.collect())
    }
}
