//! The layout of the crates: sibling modules form layers, and names stay behind their boundaries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;

use cargo_metadata::Package;
use regex::Regex;

use crate::workspace::graph::metadata;
use crate::workspace::{files, read, root, text_files};

/// A path from the crate root, such as `["routes", "sink"]`.
type ModulePath = Vec<String>;

/// Maps each module to the siblings that it or its children use.
type ModuleGraph = BTreeMap<ModulePath, BTreeSet<ModulePath>>;

struct Module {
    /// The paths that the module imports or spells out.
    paths: Vec<String>,
    /// The imported paths by their local name.
    imports: BTreeMap<String, String>,
    /// The names of the items that other modules can import from here.
    items: Vec<String>,
}

/// Turns `a::{b, c::{d, e}}` into `a::b`, `a::c::d` and `a::c::e`.
fn expand(tree: &str) -> Vec<String> {
    let tree = tree.trim();
    let Some((prefix, list)) = tree.strip_suffix('}').and_then(|tree| tree.split_once('{')) else {
        return vec![tree.to_owned()];
    };
    let mut depth = 0;
    let is_separator = |symbol: char| {
        match symbol {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        depth == 0 && symbol == ','
    };
    let items = list
        .split(is_separator)
        .filter(|item| !item.trim().is_empty());
    items
        .flat_map(expand)
        .map(|path| format!("{prefix}{path}"))
        .collect()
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

/// Reads the modules of the library in `directory`, without tests and binaries.
fn modules(directory: &str) -> BTreeMap<ModulePath, Module> {
    static PATTERNS: LazyLock<[Regex; 4]> = LazyLock::new(|| {
        let import = Regex::new(r"\buse ([\w:{][^;]*);").unwrap();
        let not_inline = Regex::new(r"\buse [^;]*;|pub\(in [^)]*\)").unwrap();
        let inline_path = Regex::new(r"\b(?:crate|super)(?:::\w+)+").unwrap();
        let kinds = "struct|enum|trait|type|const|static|fn";
        let item = format!(r"(?m)^pub(?:\(.*?\))? (?:const |async )*(?:{kinds}) (\w+)");
        [import, not_inline, inline_path, Regex::new(&item).unwrap()]
    });
    let [import, not_inline, inline_path, item] = &*PATTERNS;
    let is_test = |name: &str| name == "testing" || name.ends_with("tests");
    let mut modules = BTreeMap::new();
    for file in files(directory) {
        let path = match file[directory.len() + 1..].strip_suffix(".rs") {
            Some("lib") => Vec::new(),
            Some(name)
                if name != "main" && !name.starts_with("bin/") && !name.split('/').any(is_test) =>
            {
                name.split('/').map(str::to_owned).collect()
            }
            _ => continue,
        };
        let code = product_code(&file);
        let mut paths = Vec::new();
        let mut imports = BTreeMap::new();
        for item in import
            .captures_iter(&code)
            .flat_map(|found| expand(&found[1]))
        {
            let source = item.split(' ').next().unwrap().to_owned();
            imports.insert(
                item.rsplit([':', ' ']).next().unwrap().to_owned(),
                source.clone(),
            );
            paths.push(source);
        }
        let body = not_inline.replace_all(&code, "");
        paths.extend(
            inline_path
                .find_iter(&body)
                .map(|found| found.as_str().to_owned()),
        );
        let items = item
            .captures_iter(&code)
            .map(|found| found[1].to_owned())
            .collect();
        modules.insert(
            path,
            Module {
                paths,
                imports,
                items,
            },
        );
    }
    modules
}

/// Returns the path from which `module` imports `name`, also through the glob of a child.
fn import_of(
    modules: &BTreeMap<ModulePath, Module>,
    module: &[String],
    name: &str,
) -> Option<String> {
    let Module { imports, paths, .. } = modules.get(module)?;
    let through_glob = |path: &String| {
        let child = path.strip_suffix("::*")?.trim_start_matches("self::");
        let found = modules.get(&[module, &[child.to_owned()]].concat())?;
        let has_name =
            found.items.iter().any(|item| item == name) || found.imports.contains_key(name);
        has_name.then(|| format!("{child}::{name}"))
    };
    let direct = imports.get(name).cloned();
    direct.or_else(|| paths.iter().find_map(through_glob))
}

/// Returns the module that defines `path`, through any re-exports, or `None` for another crate.
fn resolve(
    modules: &BTreeMap<ModulePath, Module>,
    from: &[String],
    path: &str,
) -> Option<ModulePath> {
    let mut current = from.to_vec();
    for (index, segment) in path.split("::").enumerate() {
        let child = [&current[..], &[segment.to_owned()]].concat();
        match segment {
            "crate" => current.clear(),
            "super" => drop(current.pop()),
            "self" => {}
            _ if modules.contains_key(&child) => current = child,
            _ if index == 0 => return None,
            _ => match import_of(modules, &current, segment) {
                Some(source) if current != from => return resolve(modules, &current, &source),
                _ => break,
            },
        }
    }
    Some(current)
}

fn module_graph(directory: &str) -> ModuleGraph {
    let modules = modules(directory);
    let mut graph = ModuleGraph::new();
    for (path, module) in &modules {
        for target in module
            .paths
            .iter()
            .filter_map(|used| resolve(&modules, path, used))
        {
            if let Some(fork) = path
                .iter()
                .zip(&target)
                .position(|(own, other)| own != other)
            {
                let used = graph.entry(path[..=fork].to_vec()).or_default();
                used.insert(target[..=fork].to_vec());
            }
        }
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
fn sibling_modules_have_no_import_cycles() {
    assert!(
        module_graph("gateway/src")[&vec!["cli".to_owned()]].contains(&vec!["config".to_owned()])
    );
    let mut found = BTreeMap::new();
    let command = "weida/runtime/src/bin/weida".to_owned();
    for directory in libraries().into_iter().chain([command]) {
        found.insert(directory.clone(), cycles(module_graph(&directory)));
    }
    found.retain(|_, cycles| !cycles.is_empty());
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn import_through_the_glob_of_a_parent_is_traced_to_its_file() {
    let modules = modules("adapters/mqtt/src");
    let found = resolve(&modules, &[], "crate::config::BrokerOptions").unwrap();
    assert_eq!(found, ["config", "broker"]);
}

#[test]
fn only_the_registry_and_the_demo_name_a_protocol() {
    let protocol = Regex::new(
        "(?i)mqtt|amqp|nats|zmq|zeromq|jetstream|rabbit|mosquitto|postgres|weida_native",
    )
    .unwrap();
    let allowed = Regex::new("^gateway/src/(registry.rs|cli/demo)").unwrap();
    let mut paths = files("gateway/src");
    paths.retain(|path| protocol.is_match(&read(path)));
    assert!(!paths.is_empty());
    paths.retain(|path| !allowed.is_match(path));
    assert_eq!(paths, [""; 0]);
}

#[test]
fn modules_are_named_files_of_their_own_crate() {
    let attribute = Regex::new(r#"(?m)^ *#\[path = "(.*)"\]"#).unwrap();
    let crate_of = |path: PathBuf| {
        let path = path.canonicalize().unwrap();
        path.ancestors()
            .find(|folder| folder.join("Cargo.toml").exists())
            .map(PathBuf::from)
    };
    for (path, text) in text_files() {
        assert!(!path.ends_with("/mod.rs"), "{path}");
        let file = root().join(&path);
        for found in attribute.captures_iter(&text) {
            assert_eq!(
                crate_of(file.with_file_name(&found[1])),
                crate_of(file.clone()),
                "{path}"
            );
        }
    }
}

#[test]
fn only_the_client_of_the_kafka_adapter_names_its_library() {
    for path in files("adapters/kafka/src") {
        let is_client = path.starts_with("adapters/kafka/src/client");
        assert!(
            is_client || !product_code(&path).contains("krafka"),
            "{path}"
        );
    }
}
