//! The top-level modules of a crate form layers, and the gateway's core names no protocol.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::Package;
use regex::Regex;

use crate::workspace::graph::metadata;
use crate::workspace::{files, read, root};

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

/// Returns the `src` directory of every library in the workspace.
fn libraries() -> Vec<String> {
    let source_directory = |package: &&Package| {
        let path = package.manifest_path.with_file_name("src");
        path.strip_prefix(&metadata().workspace_root)
            .unwrap()
            .as_str()
            .replace('\\', "/")
    };
    let packages = metadata().workspace_packages();
    let directories = packages.iter().map(source_directory);
    let is_library = |directory: &String| root().join(directory).join("lib.rs").exists();
    let libraries: Vec<_> = directories.filter(is_library).collect();
    assert!(libraries.len() >= 10, "{libraries:?}");
    libraries
}

/// Returns the file and the module path, such as `["routes", "sink"]`, of every module below
/// `directory`, without tests and binaries.
fn modules(directory: &str) -> Vec<(String, Vec<String>)> {
    let module = |file: String| {
        let relative = file[directory.len() + 1..].strip_suffix(".rs")?;
        let segments = relative.trim_end_matches("/mod").split('/');
        let path: Vec<_> = segments.map(str::to_owned).collect();
        let is_root = ["lib", "main", "bin"].contains(&path[0].as_str());
        (!is_root && !relative.contains("test")).then_some((file, path))
    };
    files(directory).into_iter().filter_map(module).collect()
}

/// Builds the module graph of the library in `directory` from the paths that start at its root.
fn module_graph(directory: &str) -> ModuleGraph {
    let modules = modules(directory);
    let top_level = modules.iter().map(|(_, path)| path[0].clone());
    let mut graph: ModuleGraph = top_level.map(|name| (name, BTreeSet::new())).collect();

    // `crate::Name` uses the module that the crate root imports `Name` from.
    let mut origins = BTreeMap::new();
    let crate_root = product_code(&format!("{directory}/lib.rs"));
    let import = Regex::new(r"use (?:crate::|self::)?(\w+)::([^;]+);").unwrap();
    for captures in import.captures_iter(&crate_root) {
        for name in captures[2].split(|c: char| !c.is_alphanumeric() && c != '_') {
            if !graph.contains_key(name) {
                origins.insert(name.to_owned(), captures[1].to_owned());
            }
        }
    }

    let outward_path = Regex::new(r"\b(crate::|(?:super::)+)(\w+|\{[^;]+)").unwrap();
    for (file, path) in &modules {
        let used = graph.get_mut(&path[0]).unwrap();
        let to_root = "super::".repeat(path.len());
        for captures in outward_path.captures_iter(&product_code(file)) {
            if ["crate::", to_root.as_str()].contains(&&captures[1]) {
                for name in first_segments(&captures[2]) {
                    used.insert(origins.get(name).map_or(name, String::as_str).to_owned());
                }
            }
        }
        used.remove(&path[0]);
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
    assert!(module_graph("gateway/src")["cli"].contains("config"));
    for directory in libraries() {
        let cycles = cycles(module_graph(&directory));
        assert_eq!(cycles, ModuleGraph::new(), "in {directory}");
    }
}

#[test]
fn only_the_registry_and_the_demo_name_a_protocol() {
    let protocol =
        Regex::new("(?i)mqtt|amqp|nats|zmq|zeromq|jetstream|rabbit|mosquitto|weida_native")
            .unwrap();
    let allowed = Regex::new("^gateway/src/(registry.rs|cli/demo)").unwrap();
    let mut paths = files("gateway/src");
    paths.retain(|path| protocol.is_match(&read(path)));
    assert!(!paths.is_empty());
    paths.retain(|path| !allowed.is_match(path));
    assert_eq!(paths, [""; 0]);
}
