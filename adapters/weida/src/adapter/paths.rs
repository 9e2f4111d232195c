//! Checks that each path of the gateway has a possible writer and a possible reader, and that their
//! patterns fit.

use std::collections::{BTreeMap, BTreeSet};

use weida_core::validate_endpoint_path;
use weida_engine::access::acl::{AclRule, PathAccess, PathGrants};
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::{OwnPath, RETURN_SUFFIX, RouteEndSpec};
use weida_engine::config::{Diagnostics, Section, nearest};
use weida_engine::report;

use super::Spec;
use crate::config::{SinkConfig, SinkPattern, SourceConfig, SourcePattern};
use crate::peer_path::{self, PeerPath};

const ADD_LISTENER: &str =
    "add a `[[listener]]` with a `name`, `protocol = \"weida\"` and `bind = \"127.0.0.1:7443\"`";

/// The most warnings that suggest a similar path. Each compares its path with all others.
const MAX_SUGGESTIONS: usize = 16;

pub(super) fn check(spec: &Spec, out: &mut Diagnostics) {
    let mut users = PathUsers::new(spec);
    // The route for a path's peers exists only beside another route, which has any warning.
    for source in spec.sources.iter().filter(|end| !end.spec.is_peer_writer()) {
        users.check_reader(source, out);
        users.check_receiver(source, out);
    }
    for sink in spec.sinks.iter().filter(|end| !end.spec.is_peer_writer()) {
        users.check_writer(sink, out);
    }
}

/// Returns the keys of `from` with which a route reads what other routes write to `path`.
pub(super) fn reader_keys(spec: &Spec, path: &str) -> Option<&'static str> {
    keys_for(*written_paths(spec).get(path)?)
}

/// Returns the paths to which `current` lets peers push by a wildcard, and `next` needs a rule with the
/// path's name, because it has writers or readers there.
pub(super) fn closed_to_wildcards(current: &Spec, next: &Spec) -> Vec<String> {
    let mut rules = next.acl.clone();
    for rule in &mut rules {
        rule.publish.retain(|pattern| pattern == "*");
    }
    let wildcards = path_access(next, &rules).publish;
    let sinks = next.sinks.iter().map(|end| &end.spec.sink);
    let sources = next.sources.iter().map(|end| &end.spec.source);
    let published: BTreeSet<&str> = (sinks.map(|sink| (sink.own_path, &sink.address)))
        .chain(sources.map(|source| (source.own_path, &source.address)))
        .filter(|(kind, _)| *kind == Some(OwnPath::Published))
        .filter_map(|(_, path)| path.as_deref())
        .collect();
    (pulled_paths(current).difference(&pulled_paths(next)))
        .filter(|path| published.contains(*path) && wildcards.allows(path))
        .map(|path| (*path).to_owned())
        .collect()
}

/// Returns the paths at which peers push straight into a route.
fn pulled_paths(spec: &Spec) -> BTreeSet<&str> {
    (spec.sources.iter())
        .filter(|end| end.config.pattern() == SourcePattern::Pull && !end.spec.is_peer_writer())
        .filter_map(|end| end.config.path())
        .collect()
}

/// Returns what `rules` let peers do at the listeners of `spec`.
fn path_access(spec: &Spec, rules: &[AclRule]) -> PathAccess {
    let listeners = spec.instances.iter().map(|listener| {
        let kinds: &[PrincipalKind] = if listener.options.require_client_identity {
            &[PrincipalKind::Peer]
        } else {
            &[PrincipalKind::Anonymous]
        };
        (&*listener.name, kinds)
    });
    PathAccess::new(listeners, rules, &spec.settings.peers)
}

const fn keys_for(writer: SinkPattern) -> Option<&'static str> {
    match writer {
        SinkPattern::Publish | SinkPattern::Subscriptions => Some("pattern = \"subscribe\""),
        SinkPattern::Queue => Some("pattern = \"queue\""),
        SinkPattern::Push | SinkPattern::Request => None,
    }
}

/// Returns the paths that routes write to, each with the pattern of the first.
fn written_paths(spec: &Spec) -> BTreeMap<String, SinkPattern> {
    let mut written = BTreeMap::new();
    for sink in &spec.sinks {
        for (path, _) in peer_path::expand(&sink.config.weida, &spec.settings.peers) {
            // An invalid path has its own error.
            if validate_endpoint_path(&path).is_ok() {
                written.entry(path).or_insert_with(|| sink.config.pattern());
            }
        }
    }
    written
}

/// Returns whether the route of `source` puts what peers send to a path back into that path.
fn feeds_own_path(source: &RouteEndSpec<SourceConfig>) -> bool {
    let sink = &source.spec.sink;
    source.config.pattern() == SourcePattern::Pull
        && sink.own_path.is_some()
        && sink.address.as_ref() == Some(&source.config.weida)
}

/// The routes and peers that can use each path.
struct PathUsers<'a> {
    spec: &'a Spec,
    peers: PathAccess,
    written: BTreeMap<String, SinkPattern>,
    /// The paths and URLs from which routes take messages.
    read: BTreeSet<&'a str>,
    suggestions_left: usize,
}

impl<'a> PathUsers<'a> {
    fn new(spec: &'a Spec) -> Self {
        let readers = spec.sources.iter().filter(|end| !feeds_own_path(end));
        Self {
            spec,
            peers: path_access(spec, &spec.acl),
            written: written_paths(spec),
            read: readers.map(|end| end.config.weida.as_str()).collect(),
            suggestions_left: MAX_SUGGESTIONS,
        }
    }

    /// Checks a source that reads what other routes write.
    fn check_reader(&mut self, source: &RouteEndSpec<SourceConfig>, out: &mut Diagnostics) {
        let path = &source.config.weida;
        let Some(wanted) = source.config.writer_pattern() else {
            return;
        };
        let location = source.section.value("weida");
        match self.written.get(path) {
            Some(pattern) if *pattern == wanted => {}
            Some(SinkPattern::Subscriptions) if wanted == SinkPattern::Publish => {}
            Some(pattern) => {
                let help = keys_for(*pattern).map_or_else(
                    || "choose another path; requests need no path between routes".to_owned(),
                    |keys| format!("read it with only `{keys}`"),
                );
                let message = format!("routes write to {path} with another pattern");
                out.error("E034", location, message, help);
            }
            // An invalid path has its own error.
            None if validate_endpoint_path(path).is_err() => {}
            None => {
                let pattern = match wanted {
                    SinkPattern::Queue => ", pattern = \"queue\"",
                    SinkPattern::Subscriptions => ", pattern = \"subscriptions\"",
                    SinkPattern::Publish | SinkPattern::Push | SinkPattern::Request => "",
                };
                let for_peers = if self.spec.instances.is_empty() {
                    ADD_LISTENER.to_owned()
                } else if wanted == SinkPattern::Publish {
                    format!("add {path:?} to `publish` in an `[[acl]]` rule")
                } else {
                    format!("write only `from = {{ weida = {path:?} }}`")
                };
                let similar = self.suggest_written(path);
                report!(out, warning "W031" at location,
                    "no route writes to {path}, so this route gets no messages";
                    help: "{similar}add a route with `to = {{ weida = {path:?}{pattern} }}`; to \
                           receive from peers, {for_peers}");
            }
        }
    }

    /// Checks a source that receives only from peers.
    fn check_receiver(&mut self, source: &RouteEndSpec<SourceConfig>, out: &mut Diagnostics) {
        let Some(path) = source.config.path() else {
            return;
        };
        // A source that was meant to read other routes has its own error.
        let writer = self.written.get(path).copied();
        if writer.and_then(keys_for).is_some() && !feeds_own_path(source) {
            return;
        }
        if self.spec.instances.is_empty() {
            report_missing_listener(path, &source.section, out);
        } else if lacks_permission(&self.peers.publish, path) {
            let similar = self.suggest_written(path);
            report!(out, warning "W031" at source.section.value("weida"),
                "no ACL rule lets a peer write to {path}, so this route gets no messages";
                help: "{similar}add {path:?} to `publish` in an `[[acl]]` rule for peers");
        }
    }

    fn check_writer(&mut self, sink: &RouteEndSpec<SinkConfig>, out: &mut Diagnostics) {
        let Some(path) = sink.config.path() else {
            return;
        };
        let has_listener = !self.spec.instances.is_empty();
        let is_per_peer = PeerPath::parse(path).is_some();
        let reader_keys = keys_for(sink.config.pattern());
        if !has_listener && (is_per_peer || reader_keys.is_none()) {
            return report_missing_listener(path, &sink.section, out);
        }
        let is_unread =
            |path: &str| !self.read.contains(path) && lacks_permission(&self.peers.subscribe, path);
        let paths = peer_path::expand(path, &self.spec.settings.peers);
        // A new hub has its paths for the sites before it has invited the first.
        if paths.is_empty() || !paths.iter().all(|(path, _)| is_unread(path)) {
            return;
        }
        let pattern = PeerPath::parse(path).map(|path| path.of(peer_path::OWN_NAME));
        let pattern = pattern.as_deref().unwrap_or(path);
        let (obstacle, for_peers) = if has_listener {
            let help = format!("add {pattern:?} to `subscribe` in an `[[acl]]` rule for peers");
            ("no ACL rule lets a peer", help)
        } else {
            ("there is no weida listener", ADD_LISTENER.to_owned())
        };
        let for_routes = match reader_keys {
            Some(keys) if !is_per_peer => {
                format!("add a route with `from = {{ weida = {path:?}, {keys} }}`, or ")
            }
            Some(_) | None => String::new(),
        };
        let known = self.read.iter().copied();
        let known = known.chain(self.peers.subscribe.named_paths());
        let similar = suggest(&mut self.suggestions_left, path, known);
        report!(out, warning "W031" at sink.section.value("weida"),
            "nothing can read {path}: no route does, and {obstacle}";
            help: "{similar}{for_routes}{for_peers}");
    }

    fn suggest_written(&mut self, path: &str) -> String {
        let known = self.written.keys().map(String::as_str);
        let known = known.chain(self.peers.publish.named_paths());
        suggest(&mut self.suggestions_left, path, known)
    }
}

/// Returns whether `grants` lack `path`, unless another diagnostic covers that.
fn lacks_permission(grants: &PathGrants, path: &str) -> bool {
    !grants.allows(path) && validate_endpoint_path(path).is_ok() && !path.ends_with(RETURN_SUFFIX)
}

/// Returns the start of a help text that names the `known` path most similar to `path`, if any.
fn suggest<'a>(left: &mut usize, path: &str, known: impl Iterator<Item = &'a str>) -> String {
    let Some(rest) = left.checked_sub(1) else {
        return String::new();
    };
    *left = rest;
    let similar = nearest(path, known.filter(|other| *other != path));
    similar.map_or_else(String::new, |similar| {
        format!("did you mean `{similar}`? If not, ")
    })
}

fn report_missing_listener(path: &str, section: &Section, out: &mut Diagnostics) {
    // An invalid path has its own error.
    if path.starts_with('/') {
        let message = format!("no weida listener serves {path}");
        out.error("E033", section.value("weida"), message, ADD_LISTENER);
    }
}
