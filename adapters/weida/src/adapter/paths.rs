//! Checks that each path of the gateway has a writer and a reader, and that their patterns fit.

use weida_core::validate_endpoint_path;
use weida_engine::config::{Diagnostics, Section};
use weida_engine::report;

use super::Spec;
use crate::config::{SinkPattern, is_inlet};
use crate::peer_path;

const ADD_LISTENER: &str =
    "add a `[[listener]]` with a `name`, `protocol = \"weida\"` and `bind = \"127.0.0.1:7443\"`";

pub(super) fn check(spec: &Spec, out: &mut Diagnostics) {
    check_readers(spec, out);
    if spec.instances.is_empty() {
        check_without_listener(spec, out);
    }
}

/// Returns the keys of `from` with which a route reads what other routes write to `path`.
pub(super) fn reader_keys(spec: &Spec, path: &str) -> Option<&'static str> {
    keys_for(writer_pattern(spec, path)?)
}

const fn keys_for(writer: SinkPattern) -> Option<&'static str> {
    match writer {
        SinkPattern::Publish => Some("pattern = \"subscribe\""),
        SinkPattern::Queue => Some("pattern = \"queue\""),
        SinkPattern::Subscriptions => Some("subscription = \"NAME\""),
        SinkPattern::Push | SinkPattern::Request => None,
    }
}

/// Returns the pattern of the first route that writes to `path`.
fn writer_pattern(spec: &Spec, path: &str) -> Option<SinkPattern> {
    // An invalid path has its own error.
    validate_endpoint_path(path).ok()?;
    let mut sinks = spec.sinks.iter().map(|sink| &sink.config);
    let writer = sinks.find(|sink| {
        let paths = peer_path::expand(&sink.weida, &spec.settings.peers);
        paths.iter().any(|(written, _)| written == path)
    });
    writer.map(|sink| sink.pattern())
}

fn check_readers(spec: &Spec, out: &mut Diagnostics) {
    for source in &spec.sources {
        let path = &source.config.weida;
        let Some(wanted) = source.config.writer_pattern() else {
            continue;
        };
        let location = source.section.value("weida");
        match writer_pattern(spec, path) {
            Some(pattern) if pattern == wanted => {}
            Some(pattern) => {
                let help = keys_for(pattern).map_or_else(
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
                report!(out, warning "W031" at location,
                    "no route writes to {path}, so this route gets no messages";
                    help: "add a route with `to = {{ weida = {path:?}{pattern} }}`; to receive \
                           from peers, write only `from = {{ weida = {path:?} }}`");
            }
        }
    }
}

/// Reports the paths that only peers would use.
fn check_without_listener(spec: &Spec, out: &mut Diagnostics) {
    for source in &spec.sources {
        let Some(path) = source.config.path() else {
            continue;
        };
        // A source that was meant to read other routes has its own error.
        if reader_keys(spec, path).is_none() || is_inlet(spec, &source.spec.route.id) {
            report_missing_listener(path, &source.section, out);
        }
    }
    for sink in &spec.sinks {
        let Some(path) = sink.config.path() else {
            continue;
        };
        if peer_path::PeerPath::parse(path).is_some() {
            report_missing_listener(path, &sink.section, out);
            continue;
        }
        let Some(keys) = keys_for(sink.config.pattern()) else {
            report_missing_listener(path, &sink.section, out);
            continue;
        };
        let is_read = spec
            .sources
            .iter()
            .any(|source| source.config.weida == path);
        if !is_read && validate_endpoint_path(path).is_ok() {
            report!(out, warning "W031" at sink.section.value("weida"),
                "nothing can read {path}: no route does, and there is no weida listener";
                help: "add a route with `from = {{ weida = {path:?}, {keys} }}`, or {ADD_LISTENER}");
        }
    }
}

fn report_missing_listener(path: &str, section: &Section, out: &mut Diagnostics) {
    // An invalid path has its own error.
    if path.starts_with('/') {
        let message = format!("no weida listener serves {path}");
        out.error("E033", section.value("weida"), message, ADD_LISTENER);
    }
}
