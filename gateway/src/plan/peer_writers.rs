//! Adds a route for each published path to which the ACL lets peers push.
//!
//! It is an ordinary writer, whose source receives at the path itself.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use weida_engine::RouteId;
use weida_engine::adapter::{GraphNode, OwnPath, PEER_WRITER_PREFIX};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::End;

use super::guarantee::RouteDraft;
use super::{RouteOptions, RouteScope, ends};

/// Returns the routes of the peers that may write where the enabled routes among `drafts` publish or
/// subscribe.
pub(super) fn drafts(drafts: &[RouteDraft], scope: RouteScope<'_>) -> Vec<RouteDraft> {
    let enabled = || drafts.iter().filter(|draft| draft.options.enabled);
    // A route with `pattern = "pull"` or `"reply"` already receives what peers send. Disabling
    // the one that feeds durable subscriptions shuts the peers out.
    let mut taken: HashSet<&str> = drafts
        .iter()
        .filter(|route| route.options.enabled || route.has_durable_path())
        .filter(|route| route.source.own_path.is_none())
        .filter_map(|route| route.from.as_ref()?.section.text("weida"))
        .collect();
    // Like any writer without `max_message_bytes`, a peers' route takes what its readers have asked for.
    let default = scope.settings.limits.max_message_bytes.get();
    let mut size_limits = HashMap::new();
    for reader in enabled().filter(|route| route.is_reader()) {
        if let Some(path) = reader.source.address.as_deref()
            && let Some(limit) = reader.options.max_message_bytes
            && limit.get() > default
        {
            let largest = size_limits.entry(path).or_insert(limit);
            *largest = limit.max(*largest);
        }
    }
    let ends = enabled().flat_map(|route| {
        [
            (route.source.own_path, &route.source.address),
            (route.sink.own_path, &route.sink.address),
        ]
    });
    let durable: HashSet<&str> = enabled()
        .filter(|route| route.has_durable_path())
        .filter_map(|route| route.sink.address.as_deref())
        .collect();
    let mut added = Vec::new();
    for end in ends {
        if let (Some(OwnPath::Published), Some(path)) = end
            && let Some(rule) = scope.peers.publish.naming_rule(path)
            && taken.insert(path)
            && let Some(mut writer) = draft(path, durable.contains(path.as_str()), rule, scope)
        {
            writer.options.max_message_bytes = size_limits.get(path.as_str()).copied();
            added.push(writer);
        }
    }
    added
}

/// Returns the route for `path`, whose diagnostics point to the ACL `rule`.
fn draft(
    path: &str,
    is_durable: bool,
    rule: &Section,
    scope: RouteScope<'_>,
) -> Option<RouteDraft> {
    let name = route_name(path);
    let mut section = rule.with_only(&[
        ("name", name.as_str()),
        ("from.weida", path),
        ("from.pattern", "pull"),
        ("to.weida", path),
    ]);
    if is_durable {
        section = section.with_text("to", "pattern", "subscriptions");
    }
    // The path's other routes have reported any problem with it.
    let mut problems = Diagnostics::default();
    let mut from = ends::read(scope, &section, "from", End::Source, &mut problems)?;
    let mut to = ends::read(scope, &section, "to", End::Sink, &mut problems)?;
    let mut end = scope.of_end(&name);
    let mut source = from.source_caps(scope.instances_of(&from), end, &mut problems);
    source.node = source_node(path);
    end.source = Some(&source);
    let sink = to.sink_caps(scope.instances_of(&to), end, &mut problems);
    Some(RouteDraft {
        name: RouteId::new(&name),
        id: RouteId::new(&name),
        section,
        options: RouteOptions::default(),
        is_request: false,
        is_return: false,
        from: Some(from),
        own_source: None,
        sends_requests: false,
        source,
        to,
        sink,
        store_is_durable: scope.settings.store_is_durable,
    })
}

/// Returns the node of a source that takes what peers push to the published `path`. What routes
/// publish there does not reach that source, so they form no cycle with it.
pub(super) fn source_node(path: &str) -> GraphNode {
    GraphNode::Local(format!("weida {}", route_name(path)))
}

/// Returns a name that no other path has, and that needs no quotes in a URL or a command.
fn route_name(path: &str) -> String {
    let mut name = PEER_WRITER_PREFIX.to_owned();
    for byte in path.bytes().skip(1) {
        match byte {
            b'/' => name.push('.'),
            b'-' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => name.push(char::from(byte)),
            _ => {
                // Writing to a string cannot fail.
                let _: std::fmt::Result = write!(name, "~{byte:02x}");
            }
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_paths_have_different_names() {
        let names = ["/plant", "/a/b", "/a.b", "/a~2eb", "/a:b"].map(route_name);
        let expected = ["plant", "a.b", "a~2eb", "a~7e2eb", "a~3ab"];
        assert_eq!(names, expected.map(|name| format!("peers@{name}")));
    }
}
