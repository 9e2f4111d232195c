//! The weida side of `bridge`: the address of its paths, the key for them, and the instructions for its peers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use weida::{Fingerprint, Identity};
use weida_engine::adapter::setup::{shell_word, toml_string};

use super::write_error;
use crate::cli::Exit;
use crate::cli::draft::{ConfigDraft, PeerListener, Route, WEIDA};
use crate::cli::ports::reachable;
use crate::process::Started;
use crate::storage::log::create_private_dir;

/// How many free UDP ports are tried to find one that is also free for TCP.
const PORT_ATTEMPTS: usize = 16;
/// The key for weida peers, in the state directory.
const CLIENT_KEY_FILE: &str = "client.pem";

/// Returns the listener for the bridge's paths. Any key would be accepted, so it requires none.
pub(super) fn listener(bind: SocketAddr) -> PeerListener {
    PeerListener {
        bind,
        principal: None,
        comment: format!("Any client that can reach {bind} can use these paths."),
    }
}

/// Admits only the key in `dir` to the paths, if they would lend a login of the bridge to their
/// peers. Creates that key if necessary, and returns its file.
pub(super) fn require_client_key(
    draft: &mut ConfigDraft,
    dir: &Path,
) -> Result<Option<PathBuf>, Exit> {
    if !draft.has_paths() || !logs_in(draft) {
        return Ok(None);
    }
    let Some(listener) = &mut draft.peers else {
        return Ok(None);
    };
    let file = dir.join(CLIENT_KEY_FILE);
    let load = || -> io::Result<Fingerprint> {
        create_private_dir(dir)?;
        Ok(Identity::load_or_create(&file)?.fingerprint()?)
    };
    let key = load().map_err(|error| write_error(&file, &error))?;
    listener.principal = Some(format!("peer:{key}"));
    listener.comment = format!("The key in the bridge's {CLIENT_KEY_FILE} can use these paths.");
    Ok(Some(file))
}

/// Returns whether the bridge presents a user name, a secret in a URL, or its key to a server.
fn logs_in(draft: &ConfigDraft) -> bool {
    let mut brokers = draft.brokers.iter();
    let mut routes = draft.routes.iter();
    brokers.any(|broker| broker.user.is_some() || broker.url.may_have_secret())
        || routes.any(|route| route.from.peer().is_some() || route.to.peer().is_some())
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
pub(super) fn instructions(route: &Route, started: &Started, client_key: Option<&Path>) -> String {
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
    let clients = if client_key.is_some() {
        "Only a client with this key"
    } else if bind.ip().is_loopback() {
        "Anyone on this machine"
    } else {
        "Anyone who can reach this machine"
    };
    let identity = client_key.map_or_else(String::new, |file| {
        format!("--identity {} ", shell_word(&file.to_string_lossy()))
    });
    let target = |path| {
        format!(
            "{identity}weida://{key}@{}{}",
            reachable(bind),
            shell_word(path)
        )
    };
    if let Some(path) = route.from.path() {
        text += &format!(
            "\n{clients} can send to {path}:\n\n  \
             printf 21.5 | weida send --topic plant.7.temp {}\n",
            target(path)
        );
    }
    if let Some(path) = route.to.path() {
        text += &format!(
            "\n{clients} can read {path}:\n\n  weida sub {}\n",
            target(path)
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
