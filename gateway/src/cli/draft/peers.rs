//! The weida ends of generated routes, and the listener that serves their paths.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weida_core::{DEFAULT_PORT, EndpointAddr, validate_endpoint_path};
use weida_engine::adapter::setup::{Field, Selection, toml_string};

use super::{Route, RouteEndpoint, toml_entry, toml_values};

/// The name of the protocol, of its listener, and of the key in `from` and `to`.
pub(in crate::cli) const WEIDA: &str = "weida";
/// The principal that matches every peer with a key.
pub(in crate::cli) const ANY_KEY: &str = "peer:*";
/// The form of a peer's URL, for help texts and errors.
pub(in crate::cli) const PEER_URL_FORM: &str = "`weida://sha256:HEX@HOST[:PORT]/PATH`";
/// The listener's address in a generated file, unless a flag sets one.
pub(in crate::cli) const DEFAULT_PEERS_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT);

/// The value of the key `weida` in a route's `from` or `to` table.
#[derive(Debug, Clone)]
pub(in crate::cli) enum WeidaAddress {
    /// A path that the gateway serves.
    Path(String),
    /// A path of a peer that the gateway connects to.
    Peer(EndpointAddr),
}

/// An invalid weida path or URL. The messages never include what precedes an `@`.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum AddressError {
    #[error("{0}: write a weida path such as `/plant`")]
    Path(weida_core::Error),
    #[error("invalid weida URL: expected {PEER_URL_FORM}, where HEX has 64 digits")]
    Url,
    #[error(
        "the URL lacks the fingerprint of the peer's key: write {PEER_URL_FORM}; `weida keygen`, \
         `weida serve` and a gateway's `identity show` print the fingerprint"
    )]
    NoKey,
}

impl WeidaAddress {
    /// Parses a path or a peer's URL. Returns `None` if `text` is meant as neither.
    pub(in crate::cli) fn parse(text: &str) -> Result<Option<Self>, AddressError> {
        let text = text.trim();
        if text.starts_with('/') {
            return Self::parse_path(text).map(Some);
        }
        if !text.starts_with("weida://") {
            return Ok(None);
        }
        let url = EndpointAddr::parse(text).or(Err(AddressError::Url))?;
        if url.peer.is_none() {
            return Err(AddressError::NoKey);
        }
        Ok(Some(Self::Peer(url)))
    }

    pub(in crate::cli) fn parse_path(text: &str) -> Result<Self, AddressError> {
        validate_endpoint_path(text).map_err(AddressError::Path)?;
        Ok(Self::Path(text.to_owned()))
    }

    /// Returns the `from` or `to` table with the default pattern and the topics of `selection`.
    pub(in crate::cli) fn endpoint(self, selection: Selection) -> RouteEndpoint {
        let address = match &self {
            Self::Path(path) => toml_entry(WEIDA, path),
            Self::Peer(url) => toml_entry(WEIDA, url),
        };
        let mut entries = vec![address];
        entries.extend(toml_values("topic", selection.all(Field::Topic)));
        RouteEndpoint {
            broker: None,
            weida: Some(self),
            selection,
            entries,
        }
    }
}

impl RouteEndpoint {
    /// Returns the weida path that the gateway serves for this end.
    pub(in crate::cli) fn path(&self) -> Option<&str> {
        match self.weida.as_ref()? {
            WeidaAddress::Path(path) => Some(path),
            WeidaAddress::Peer(_) => None,
        }
    }

    /// Returns the URL of the weida peer that this end connects to.
    pub(in crate::cli) fn peer(&self) -> Option<&EndpointAddr> {
        match self.weida.as_ref()? {
            WeidaAddress::Path(_) => None,
            WeidaAddress::Peer(url) => Some(url),
        }
    }
}

/// A listener at which weida peers may use the paths of the routes.
#[derive(Debug, Clone)]
pub(in crate::cli) struct PeerListener {
    pub(in crate::cli) bind: SocketAddr,
    /// The keys that the ACL rule allows. With `None`, peers need no key.
    pub(in crate::cli) principal: Option<String>,
    /// The comment above the ACL rule.
    pub(in crate::cli) comment: String,
}

impl PeerListener {
    /// Returns the listener's table and its ACL rule.
    pub(super) fn tables(&self, routes: &[Route]) -> String {
        let Self {
            bind,
            principal,
            comment,
        } = self;
        let requires_key = principal.is_some();
        let principal = principal.as_deref().unwrap_or("anonymous");
        let publish = acl_line("publish", routes.iter().map(|route| &route.from));
        let subscribe = acl_line("subscribe", routes.iter().map(|route| &route.to));
        format!(
            "[[listener]]\nname = \"{WEIDA}\"\nprotocol = \"{WEIDA}\"\nbind = \"{bind}\"\n\
             require_client_identity = {requires_key}\n\n# {comment}\n[[acl]]\n\
             principals = [\"{principal}\"]\nlistener = \"{WEIDA}\"\n{publish}{subscribe}"
        )
    }
}

/// Returns the line that allows `operation` at the paths of `ends`, or nothing if they have none.
fn acl_line<'a>(operation: &str, ends: impl Iterator<Item = &'a RouteEndpoint>) -> String {
    let mut paths = Vec::new();
    for path in ends.filter_map(RouteEndpoint::path).map(toml_string) {
        if !paths.contains(&path) {
            paths.push(path);
        }
    }
    if paths.is_empty() {
        return String::new();
    }
    format!("{operation} = [{}]\n", paths.join(", "))
}
