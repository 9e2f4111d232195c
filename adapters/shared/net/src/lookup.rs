//! Resolves host names, with one running lookup for each name.
//!
//! A lookup blocks a thread and cannot be cancelled. If every connection attempt started its own, a
//! silent name server would fill tokio's blocking pool, which reloads and logins need too.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::LazyLock;

use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// The most names that are looked up at once. It is half of tokio's blocking pool.
const MAX_RUNNING: usize = 256;

/// A name, and the runtime on whose thread it is looked up. Another runtime may outlive that one.
type Key = (runtime::Id, Box<str>);
/// The result of a lookup, once it has ended.
type Found = Option<io::Result<Vec<SocketAddr>>>;

static RUNNING: LazyLock<Mutex<HashMap<Key, watch::Sender<Found>>>> = LazyLock::new(Mutex::default);

/// Returns the addresses of `host` in the order of the system's resolver.
///
/// # Errors
///
/// Fails if the name does not resolve, or if 256 other names are being looked up.
///
/// # Cancel safety
///
/// The lookup continues, and later calls for the same name wait for its result.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let ask_system = |host: &str| Ok((host, 0).to_socket_addrs()?.collect());
    let mut addresses = shared_lookup(host, ask_system).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Waits for the running lookup of `host`, or else starts `lookup`.
async fn shared_lookup(
    host: &str,
    lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (mut receiver, new) = join((Handle::current().id(), host.into()))?;
    if let Some(entry) = new {
        spawn_blocking(move || entry.run(lookup));
    }
    receiver.changed().await.map_err(io::Error::other)?;
    match &*receiver.borrow() {
        Some(Ok(addresses)) => Ok(addresses.clone()),
        Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
        None => Err(io::Error::other("the runtime stopped during a DNS lookup")),
    }
}

/// Subscribes to the result for `key`. Also returns the entry if the caller must do the lookup.
fn join(key: Key) -> io::Result<(watch::Receiver<Found>, Option<Entry>)> {
    let mut running = RUNNING.lock();
    if let Some(sender) = running.get(&key) {
        return Ok((sender.subscribe(), None));
    }
    if running.len() >= MAX_RUNNING {
        let reason = format!("the name server has yet to answer for {MAX_RUNNING} other names");
        return Err(io::Error::other(reason));
    }
    let (sender, receiver) = watch::channel(None);
    running.insert(key.clone(), sender);
    Ok((receiver, Some(Entry { key, found: None })))
}

/// An entry of [`RUNNING`]. Dropping it ends the lookup, even if its thread has never started.
struct Entry {
    key: Key,
    found: Found,
}

impl Entry {
    fn run(mut self, lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>>) {
        let (_, host) = &self.key;
        self.found = Some(lookup(host));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let sender = RUNNING.lock().remove(&self.key);
        if let Some(sender) = sender {
            sender.send_replace(self.found.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    fn found(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    #[tokio::test]
    async fn attempts_share_the_running_lookup_of_their_name() {
        let (answer, answered) = mpsc::channel();
        let abandoned = shared_lookup("silent", move |_| Ok(answered.recv().unwrap()));
        assert!(abandoned.now_or_never().is_none());
        let mut waiting = Box::pin(shared_lookup("silent", |_| Ok(found(2))));
        assert!((&mut waiting).now_or_never().is_none());

        let other = shared_lookup("other", |_| Ok(found(3))).await;
        assert_eq!(other.unwrap(), found(3));
        answer.send(found(1)).unwrap();
        assert_eq!(waiting.await.unwrap(), found(1));

        let later = shared_lookup("silent", |_| Err(io::Error::other("no such name"))).await;
        assert_eq!(later.unwrap_err().to_string(), "no such name");
    }
}
