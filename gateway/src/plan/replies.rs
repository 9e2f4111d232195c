//! Derives the reply addresses that each request route accepts.

use std::collections::BTreeMap;
use std::sync::Arc;

use weida_engine::adapter::{GraphNode, RoleKind};
use weida_engine::engine::route::{ReplyPolicy, WrittenNames};

use super::guarantee::RouteDraft;
use super::resolve::Resolved;

/// The names that routes write where replies may go.
pub(super) struct ReplyPolicies<'a> {
    writers: BTreeMap<&'a GraphNode, Vec<&'a Resolved>>,
    /// The names at each node that a request route has asked for. Its routes share them.
    written: BTreeMap<&'a GraphNode, Arc<[WrittenNames]>>,
}

impl<'a> ReplyPolicies<'a> {
    pub(super) fn new(routes: &'a [Resolved]) -> Self {
        let mut writers = BTreeMap::<_, Vec<_>>::new();
        for route in routes {
            let node = &route.draft.sink.node;
            writers.entry(node).or_default().push(route);
        }
        writers.remove(&GraphNode::Unknown);
        Self {
            writers,
            written: BTreeMap::new(),
        }
    }

    /// Returns the reply addresses that `route` accepts.
    pub(super) fn of(&mut self, route: &'a RouteDraft) -> ReplyPolicy {
        if !route.is_request {
            return ReplyPolicy::default();
        }
        let prefixes = match &route.options.reply_prefix[..] {
            [] => route.source.reply_prefixes.clone(),
            prefixes => prefixes.to_vec(),
        };
        let node = &route.source.node;
        let writers = self.writers.get(node).map(Vec::as_slice);
        let written = self.written.entry(node);
        let written = written.or_insert_with(|| written_by(writers.unwrap_or_default()).into());
        ReplyPolicy {
            prefixes,
            written: Arc::clone(written),
        }
    }
}

/// Returns the names that both one of `routes` and a reply at their destination could reach.
fn written_by(routes: &[&Resolved]) -> Vec<WrittenNames> {
    let mut written = Vec::new();
    for writer in routes {
        let route = &writer.route;
        let sink = &writer.draft.sink;
        // Replies to a queue go through the default exchange.
        let is_elsewhere = sink.place.exchange().is_some_and(|name| !name.is_empty());
        if is_elsewhere {
            continue;
        }
        let template = (sink.node_template.as_deref()).unwrap_or_else(|| route.topic.as_str());
        let mut names = WrittenNames::of(route, template, &sink.reserved);
        // At a listener, the requester's own permission to publish confines its replies already.
        if writer.draft.to.adapter.role == RoleKind::Listener {
            names.retain(|names| !names.is_everything());
        }
        written.append(&mut names);
    }
    written
}
