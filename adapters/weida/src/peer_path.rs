//! Paths such as `/down/{1}`, which stand for one path per `[[peer]]`.

use weida::Fingerprint;
use weida_engine::config::NamedPeer;
use weida_engine::{DropCause, Envelope, Route, Template, Untrusted, WEIDA};

use crate::errors::SendFailure;

/// The placeholder in a site's URL that the hub replaces with its name for the site.
pub(crate) const OWN_NAME: &str = "{peer}";

/// A path whose placeholder selects a peer by its name.
#[derive(Clone, Debug)]
pub(crate) struct PeerPath {
    prefix: String,
    pub(crate) selector: Template,
    suffix: String,
}

impl PeerPath {
    /// Returns `None` unless `path` has exactly one placeholder, which is a level of the source's
    /// topic, a header or a user name.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let (prefix, rest) = path.split_once('{')?;
        let (name, suffix) = rest.split_once('}')?;
        let is_supported =
            name.parse::<usize>().is_ok() || name.starts_with("meta.") || name == "user";
        if !is_supported || prefix.contains('}') || suffix.contains(['{', '}']) {
            return None;
        }
        Some(Self {
            prefix: prefix.to_owned(),
            selector: Template::parse(&format!("{{{name}}}"), &WEIDA).ok()?,
            suffix: suffix.to_owned(),
        })
    }

    pub(crate) fn of(&self, name: &str) -> String {
        format!("{}{name}{}", self.prefix, self.suffix)
    }

    /// Returns the path for a message, whether or not a peer has that name.
    pub(crate) fn select(&self, route: &Route, envelope: &Envelope) -> Result<String, SendFailure> {
        match route.render_selector(&self.selector, envelope) {
            Ok(name) => Ok(self.of(&name)),
            Err(error) => Err(SendFailure::dropped(error.cause(), error.to_string())),
        }
    }
}

/// Returns the failure of a message whose path belongs to no peer.
pub(crate) fn unknown_peer(path: &str) -> SendFailure {
    SendFailure::dropped(
        DropCause::BadName,
        format!("no `[[peer]]` has the name in {:?}", Untrusted(path)),
    )
}

/// Returns the paths that `path` stands for, each with its peer if it is a [`PeerPath`].
pub(crate) fn expand(path: &str, peers: &[NamedPeer]) -> Vec<(String, Option<Fingerprint>)> {
    match PeerPath::parse(path) {
        Some(template) => peers
            .iter()
            .map(|peer| (template.of(&peer.name), Some(peer.key)))
            .collect(),
        None => vec![(path.to_owned(), None)],
    }
}
