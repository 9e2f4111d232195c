//! The listening sockets, which stay bound while a reload replaces their component.

use std::collections::BTreeMap;
use std::fs::{remove_file, symlink_metadata};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use weida_engine::adapter::{AnySpec, ComponentError, InheritedSocket, SocketPool};
use weida_engine::config::Bind;

use crate::config::Config;

/// TCP sockets by listener name and configured address.
type TcpSockets = BTreeMap<(String, String), TcpListener>;

/// The sockets of one configuration.
#[derive(Debug, Default)]
pub(super) struct ListenerSockets {
    tcp: Mutex<TcpSockets>,
    inherited: Arc<Mutex<BTreeMap<String, InheritedSocket>>>,
    previous: Weak<Self>,
}

impl ListenerSockets {
    pub(super) fn inherit(sockets: BTreeMap<String, InheritedSocket>) -> Self {
        Self {
            inherited: Arc::new(Mutex::new(sockets)),
            ..Self::default()
        }
    }

    /// Creates the socket pool for the next configuration. It reuses the sockets of `active` where
    /// possible.
    pub(super) fn successor_of(active: &Arc<Self>) -> Self {
        Self {
            tcp: Mutex::default(),
            inherited: Arc::clone(&active.inherited),
            previous: Arc::downgrade(active),
        }
    }

    /// Takes over the sockets of the listeners whose addresses have not changed, and closes the
    /// other sockets of `previous`.
    pub(super) fn commit(&self, previous: &Self, old: Option<&Config>, new: &Config) {
        let sockets = std::mem::take(&mut *previous.tcp.lock());
        let unchanged = sockets.into_iter().filter(|((listener, _), _)| {
            let bound = |config: &Config| {
                let instance = config.instance(listener)?;
                Some((instance.adapter.clone(), instance.caps.addresses.clone()))
            };
            old.and_then(bound) == bound(new)
        });
        self.tcp.lock().extend(unchanged);
    }

    /// Releases all sockets. Each closes when its component drops its duplicate.
    pub(super) fn close(&self) {
        self.tcp.lock().clear();
    }

    /// Returns the names of the inherited sockets that no listener has taken.
    pub(super) fn unused(&self) -> Vec<String> {
        self.inherited.lock().keys().cloned().collect()
    }

    fn duplicate(&self, key: &(String, String)) -> Option<io::Result<TcpListener>> {
        self.tcp.lock().get(key).map(TcpListener::try_clone)
    }

    fn inherited_tcp(&self, listener: &str) -> Option<TcpListener> {
        match self.inherited(listener)? {
            InheritedSocket::Tcp(socket) => Some(socket),
            other => {
                self.inherited.lock().insert(listener.to_owned(), other);
                None
            }
        }
    }
}

impl SocketPool for ListenerSockets {
    fn inherited(&self, listener: &str) -> Option<InheritedSocket> {
        self.inherited.lock().remove(listener)
    }

    fn tcp(
        &self,
        listener: &str,
        address: &str,
        bind: &mut dyn FnMut() -> io::Result<TcpListener>,
    ) -> io::Result<TcpListener> {
        let key = (listener.to_owned(), address.to_owned());
        let socket = self
            .duplicate(&key)
            .or_else(|| self.previous.upgrade()?.duplicate(&key))
            .or_else(|| self.inherited_tcp(listener).map(Ok))
            .unwrap_or_else(bind)?;
        self.tcp.lock().insert(key, socket.try_clone()?);
        Ok(socket)
    }
}

fn addresses<'a>(config: &'a Config, listener: &str) -> &'a [Bind] {
    let instance = config.instance(listener);
    instance.map_or(&[], |instance| &instance.caps.addresses)
}

/// Checks that a listener will be able to create its Unix sockets, which it does only after the
/// commit. Paths that the listener already uses in the `active` configuration are skipped.
///
/// A shared adapter binds its sockets while the reload is prepared, and needs no such check.
pub(super) fn check_unix_paths(
    spec: &AnySpec,
    config: &Config,
    active: Option<&Arc<Config>>,
) -> Result<(), ComponentError> {
    let name = spec.name();
    let active_addresses = active.map_or(&[][..], |active| addresses(active, name));
    for address in addresses(config, name) {
        if let Bind::Unix(path) = address
            && !spec.adapter.shared
            && !active_addresses.contains(address)
            && let Err(error) = probe_unix_path(path)
        {
            let message = format!("cannot bind {}: {error}", path.display());
            return Err(ComponentError::new(message).with_key(format!("listener.{name}.bind")));
        }
    }
    Ok(())
}

/// Checks that a Unix socket can be created at `path`, by creating and removing one.
fn probe_unix_path(path: &Path) -> io::Result<()> {
    let is_abstract = path.as_os_str().as_encoded_bytes().starts_with(b"@");
    if is_abstract {
        return Ok(());
    }
    match symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() || is_listening(path)? => {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        // The adapter would also replace a stale socket.
        Ok(_) => remove_file(path)?,
        Err(_) => {}
    }
    drop(UnixListener::bind(path)?);
    remove_file(path)
}

/// Returns whether a process listens at `path`, even if its backlog is full.
fn is_listening(path: &Path) -> io::Result<bool> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    let connected = socket.connect(&SockAddr::unix(path)?);
    Ok(!matches!(connected, Err(error) if error.kind() == io::ErrorKind::ConnectionRefused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_gets_the_socket_of_its_predecessor() {
        let port = |pool: &ListenerSockets, listener| {
            let socket = pool.tcp(listener, "any", &mut || TcpListener::bind("127.0.0.1:0"));
            socket.unwrap().local_addr().unwrap().port()
        };
        let active = Arc::new(ListenerSockets::default());
        let first = port(&active, "a");
        let next = ListenerSockets::successor_of(&active);
        assert_eq!(port(&next, "a"), first);
        assert_ne!(port(&next, "b"), first);
    }

    #[test]
    fn probe_reports_occupied_paths_and_leaves_nothing_behind() {
        // A child process of another test could inherit the socket, and keep it open.
        if !weida_testkit::in_own_process() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let path_of = |name: &str| folder.path().join(name);
        let result = |path: &Path| probe_unix_path(path).map_err(|error| error.kind());
        assert_eq!(result(&path_of("new")), Ok(()));
        assert!(!path_of("new").exists());
        assert_eq!(result(&path_of("no/folder")), Err(io::ErrorKind::NotFound));
        assert_eq!(result(Path::new("@no/folder")), Ok(()));
        std::fs::write(path_of("text"), "mine").unwrap();
        assert_eq!(result(&path_of("text")), Err(io::ErrorKind::AddrInUse));
        assert_eq!(std::fs::read(path_of("text")).unwrap(), b"mine");

        // The backlog is full after the first probe.
        let unresponsive = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        unresponsive
            .bind(&SockAddr::unix(path_of("socket")).unwrap())
            .unwrap();
        unresponsive.listen(0).unwrap();
        for _ in 0..3 {
            assert_eq!(result(&path_of("socket")), Err(io::ErrorKind::AddrInUse));
        }
        drop(unresponsive);
        assert!(path_of("socket").exists());
        assert_eq!(result(&path_of("socket")), Ok(()));
    }
}
