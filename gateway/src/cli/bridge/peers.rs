//! The weida side of `bridge`: the address of its paths, and the instructions for its peers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use weida::Fingerprint;
use weida_engine::adapter::setup::{shell_word, toml_string};

use crate::cli::draft::{PeerListener, Route, WEIDA};
use crate::cli::ports::reachable;
use crate::process::Started;

/// How many free UDP ports are tried to find one that is also free for TCP.
const PORT_ATTEMPTS: usize = 16;

/// Returns the listener for the bridge's paths. Any key would be accepted, so it requires none.
pub(super) fn listener(bind: SocketAddr) -> PeerListener {
    PeerListener {
        bind,
        principal: None,
        comment: format!("Any client that can reach {bind} can use these paths."),
    }
}

/// Returns the listener's address in the file of the previous start, if it is on loopback. Any
/// other address must be requested at each start.
pub(super) fn previous_address(file: &Path) -> Option<SocketAddr> {
    let table: toml::Table = weida_engine::config::files::read_text(file)
        .ok()?
        .parse()
        .ok()?;
    let bind = table.get("listener")?.get(0)?.get("bind")?.as_str()?;
    let address: SocketAddr = bind.parse().ok()?;
    address.ip().is_loopback().then_some(address)
}

/// Returns `previous` if it is free, so that peers can reconnect, or else any free address on
/// loopback. The default port is left to a gateway on the same machine.
pub(super) fn choose_address(previous: Option<SocketAddr>) -> io::Result<SocketAddr> {
    if let Some(address) = previous
        && UdpSocket::bind(address).is_ok()
    {
        return Ok(address);
    }
    for _ in 0..PORT_ATTEMPTS {
        let address = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        // The listener also accepts other gateways over TCP.
        if TcpListener::bind(address).is_ok() {
            return Ok(address);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Returns what the peers of `route` must do. Empty if it has no weida end.
pub(super) fn instructions(route: &Route, started: &Started) -> String {
    let Some(key) = started.fingerprint else {
        return String::new();
    };
    let mut text = String::new();
    for (end, operation) in [(&route.from, "subscribe"), (&route.to, "publish")] {
        if let Some(url) = end.peer() {
            text += &admission(key, operation, &url.path);
        }
    }
    let mut listeners = started.listeners.iter();
    let listener = listeners.find(|listener| listener.protocol == WEIDA);
    let Some(bind) = listener.and_then(|listener| listener.address.ip()) else {
        return text;
    };
    let clients = if bind.ip().is_loopback() {
        "Anyone on this machine"
    } else {
        "Anyone who can reach this machine"
    };
    let url = |path| format!("weida://{key}@{}{}", reachable(bind), shell_word(path));
    if let Some(path) = route.from.path() {
        text += &format!(
            "\n{clients} can send to {path}:\n\n  \
             printf 21.5 | weida send --topic plant.7.temp {}\n",
            url(path)
        );
    }
    if let Some(path) = route.to.path() {
        text += &format!(
            "\n{clients} can read {path}:\n\n  weida sub {}\n",
            url(path)
        );
    }
    text
}

/// Returns how a peer lets the bridge's `key` perform `operation` at `path`.
fn admission(key: Fingerprint, operation: &str, path: &str) -> String {
    format!(
        "\nThe bridge's key is {key}\n\
         The peer that serves {path} must accept it. A program passes it to `Trust::pin`. A \
         gateway\nneeds this rule, and the key in `identity.trust` if that is set:\n\n  \
         [[acl]]\n  principals = [\"peer:{key}\"]\n  {operation} = [{}]\n",
        toml_string(path)
    )
}
