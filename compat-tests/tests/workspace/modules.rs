//! The top-level modules of a crate form layers, and the gateway's core names no protocol.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use crate::{files, read};

/// Maps each top-level module to the modules that it uses.
type ModuleGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns the first segment of each path in `paths`, which is `a::b` or `{a::b, c::{d, e}}`.
fn first_segments(paths: &str) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |c: char| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 1 && (c == ',' || c == '{')
    };
    let identifiers = paths.split(is_separator).filter_map(|path| {
        let mut words = path.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.find(|word| !word.is_empty())
    });
    identifiers.collect()
}

/// Returns the code of a file without its comments and its test module.
fn product_code(path: &str) -> String {
    let text = read(path);
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let is_code = |line: &&str| !line.trim_start().starts_with("//");
    code.lines().filter(is_code).collect::<Vec<_>>().join("\n")
}

/// Builds the module graph of the library in `directory` from its `crate::` paths.
fn module_graph(directory: &str) -> ModuleGraph {
    // `crate::Name` uses the module that the crate root re-exports `Name` from.
    let mut origins = BTreeMap::new();
    let crate_root = product_code(&format!("{directory}/lib.rs"));
    let reexport = Regex::new(r"pub use (?:crate::|self::)?(\w+)::([^;]+);").unwrap();
    for captures in reexport.captures_iter(&crate_root) {
        for name in captures[2].split(|c: char| !c.is_alphanumeric() && c != '_') {
            if name.starts_with(char::is_uppercase) {
                origins.insert(name.to_owned(), captures[1].to_owned());
            }
        }
    }

    let crate_path = Regex::new(r"\bcrate::(\w+|\{[^;]+)").unwrap();
    let mut graph = ModuleGraph::new();
    for path in files(directory) {
        let relative = &path[directory.len() + 1..];
        let module = relative.split(['/', '.']).next().unwrap();
        if !path.ends_with(".rs") || relative.contains("test") || ["lib", "bin"].contains(&module) {
            continue;
        }
        let used = graph.entry(module.to_owned()).or_default();
        for captures in crate_path.captures_iter(&product_code(&path)) {
            for name in first_segments(&captures[1]) {
                used.insert(origins.get(name).map_or(name, String::as_str).to_owned());
            }
        }
        used.remove(module);
    }
    graph
}

/// Removes modules until only those on or between cycles remain.
fn cycles(mut graph: ModuleGraph) -> ModuleGraph {
    loop {
        let previous = graph.clone();
        graph.retain(|module, used| {
            used.retain(|other| previous.contains_key(other));
            !used.is_empty() && previous.values().any(|used| used.contains(module))
        });
        if graph == previous {
            return graph;
        }
    }
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    for directory in [
        "gateway/src",
        "adapters/amqp/src",
        "adapters/bridge/src",
        "weida/runtime/src",
    ] {
        let graph = module_graph(directory);
        assert!(graph.len() >= 10, "{graph:?}");
        assert_eq!(cycles(graph), ModuleGraph::new(), "in {directory}");
    }
}

#[test]
fn only_the_registry_and_the_demo_name_a_protocol() {
    let protocol =
        Regex::new("(?i)mqtt|amqp|nats|zmq|zeromq|jetstream|rabbit|mosquitto|weida_adapter")
            .unwrap();
    let allowed = Regex::new("^gateway/src/(registry.rs|cli/demo)").unwrap();
    let mut paths = files("gateway/src");
    paths.retain(|path| protocol.is_match(&read(path)));
    assert!(!paths.is_empty());
    paths.retain(|path| !allowed.is_match(path));
    assert_eq!(paths, [""; 0]);
}
