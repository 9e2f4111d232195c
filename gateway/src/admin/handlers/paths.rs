//! The paths at which routes and peers meet.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weida_engine::adapter::OwnPath;

use crate::monitor::GatewayState;

/// A path of the gateway's weida runtime that routes write to.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct PathView {
    pub(crate) path: String,
    /// `queue`, or `publish` for any other path, also one with durable subscriptions.
    pub(crate) kind: String,
    /// The routes that write to the path.
    pub(crate) writers: Vec<String>,
    /// The routes that read it.
    pub(crate) readers: Vec<String>,
    /// The number of peers that subscribe to it or consume it.
    pub(crate) peers: usize,
    /// A likely mistake of a peer or a durable subscription, such as a filter with `/` or `+`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

impl PathView {
    /// Returns the paths in alphabetical order.
    pub(super) fn all(state: &GatewayState) -> Vec<Self> {
        let routes = state.routes();
        let mut paths = BTreeMap::new();
        for route in routes.iter() {
            let config = route.config();
            let name = route.name().as_str();
            if let Some((kind, path)) = config.sink.own_path.zip(config.sink.address.as_ref()) {
                let view = paths.entry(path).or_insert_with(|| Self::new(path, kind));
                // The reader of a durable subscription may have come first.
                view.kind = Self::kind(kind);
                view.writers.push(name.to_owned());
                // All writers of a path have the same peers.
                view.peers = view.peers.max(route.peers());
                view.warning = view.warning.take().or_else(|| route.subscriber_warning());
            }
            if let Some((kind, path)) = config.source.own_path.zip(config.source.address.as_ref()) {
                let view = paths.entry(path).or_insert_with(|| Self::new(path, kind));
                view.readers.push(name.to_owned());
            }
        }
        paths.into_values().collect()
    }

    fn kind(kind: OwnPath) -> String {
        match kind {
            OwnPath::Published => "publish".to_owned(),
            OwnPath::Queue => "queue".to_owned(),
        }
    }

    fn new(path: &str, kind: OwnPath) -> Self {
        Self {
            path: path.to_owned(),
            kind: Self::kind(kind),
            writers: Vec::new(),
            readers: Vec::new(),
            peers: 0,
            warning: None,
        }
    }
}
