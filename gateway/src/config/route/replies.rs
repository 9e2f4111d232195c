//! Derives the reply addresses that each request route accepts.

use std::sync::Arc;

use weida_engine::adapter::{GraphNode, RoleKind};
use weida_engine::engine::route::{ReplyPolicy, WrittenNames};

use super::{RouteConfig, RouteOptions};

/// Sets the [`ReplyPolicy`] of every request route.
pub(super) fn confine(routes: &mut [RouteConfig], options: &[RouteOptions]) {
    for (index, own) in options.iter().enumerate() {
        let route = &routes[index];
        if !route.route.is_request {
            continue;
        }
        let prefixes = match &own.reply_prefix[..] {
            [] => route.source.reply_prefixes.clone(),
            prefixes => prefixes.to_vec(),
        };
        let written = written_at(&route.source.node, routes);
        Arc::make_mut(&mut routes[index].spec).route.replies = ReplyPolicy { prefixes, written };
    }
}

/// Returns the names at `node` that both a route and a reply could reach.
fn written_at(node: &GraphNode, routes: &[RouteConfig]) -> Vec<WrittenNames> {
    let mut written = Vec::new();
    for writer in routes {
        let route = &writer.route;
        let sink = &writer.sink;
        // Replies to a queue go through the default exchange.
        let is_elsewhere = sink.namespace.as_ref().is_some_and(|name| !name.is_empty());
        if is_elsewhere || !sink.node.is_same_node(node) {
            continue;
        }
        let template = (sink.node_template.as_deref()).unwrap_or_else(|| route.topic.as_str());
        let mut names = WrittenNames::of(route, template, &sink.reserved);
        // At a listener, the requester's own permission to publish confines its replies already.
        if writer.to.adapter.role == RoleKind::Listener {
            names.retain(|names| !names.is_everything());
        }
        written.append(&mut names);
    }
    written
}
