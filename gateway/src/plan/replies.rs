//! Derives the reply addresses that each request route accepts.

use weida_engine::adapter::{GraphNode, RoleKind};
use weida_engine::engine::route::{ReplyPolicy, WrittenNames};

use super::guarantee::RouteDraft;
use super::resolve::Resolved;

/// Returns the reply addresses that `route` accepts beside `all` routes.
pub(super) fn policy(route: &RouteDraft, all: &[Resolved]) -> ReplyPolicy {
    if !route.is_request {
        return ReplyPolicy::default();
    }
    let prefixes = match &route.options.reply_prefix[..] {
        [] => route.source.reply_prefixes.clone(),
        prefixes => prefixes.to_vec(),
    };
    let written = written_at(&route.source.node, all);
    ReplyPolicy { prefixes, written }
}

/// Returns the names at `node` that both a route and a reply could reach.
fn written_at(node: &GraphNode, routes: &[Resolved]) -> Vec<WrittenNames> {
    let mut written = Vec::new();
    for writer in routes {
        let route = &writer.route;
        let sink = &writer.draft.sink;
        // Replies to a queue go through the default exchange.
        let is_elsewhere = sink.place.exchange().is_some_and(|name| !name.is_empty());
        if is_elsewhere || !sink.node.is_same_node(node) {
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
