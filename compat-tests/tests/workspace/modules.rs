//! The structure of the gateway: no cycles between its modules, and no protocol outside the
//! registry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The top-level modules of a crate and which of them each one names.
fn arrows(source: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let mut arrows: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let is_code = |file: &PathBuf| {
        file.extension().is_some_and(|extension| extension == "rs") && !file.ends_with("tests.rs")
    };
    for file in files(source).into_iter().filter(is_code) {
        let inside = file.strip_prefix(source).unwrap();
        let first = inside.components().next().unwrap();
        let module = Path::new(first.as_os_str()).file_stem().unwrap();
        let module = module.to_str().unwrap().to_owned();
        let text = std::fs::read_to_string(&file).unwrap();
        let named = arrows.entry(module.clone()).or_default();
        let code = text
            .lines()
            // What stands in the tests of a module binds nobody.
            .take_while(|line| line.trim() != "#[cfg(test)]")
            .filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            for rest in line.split("crate::").skip(1) {
                let group = rest
                    .strip_prefix('{')
                    .map(|rest| rest.trim_end_matches("};"));
                let names = group.map_or_else(|| vec![rest], |group| group.split(", ").collect());
                for name in names {
                    let end = name.find(|c: char| !(c.is_alphanumeric() || c == '_'));
                    let name = &name[..end.unwrap_or(name.len())];
                    if name != module {
                        named.insert(name.to_owned());
                    }
                }
            }
        }
    }
    arrows
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}

/// Where one gets to from `module`.
fn reach(arrows: &BTreeMap<String, BTreeSet<String>>, module: &str) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut left = vec![module];
    while let Some(next) = left.pop() {
        for named in arrows.get(next).into_iter().flatten() {
            if seen.insert(named.clone()) {
                left.push(named);
            }
        }
    }
    seen
}

#[test]
fn no_two_modules_of_the_gateway_need_each_other() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/src");
    let arrows = arrows(&source);
    assert!(arrows.len() >= 10, "{arrows:?}");
    for (module, needs) in &arrows {
        assert!(
            !reach(&arrows, module).contains(module),
            "{module} comes back to itself through one of {needs:?}"
        );
    }
}

#[test]
fn only_the_registry_the_weida_end_and_the_demo_name_a_protocol() {
    const NAMES: [&str; 8] = [
        "mqtt",
        "amqp",
        "nats",
        "zmq",
        "zeromq",
        "jetstream",
        "rabbit",
        "mosquitto",
    ];
    const ALLOWED: [&str; 4] = ["registry.rs", "weida", "cli/demo", "cli/demo.rs"];
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/src");
    let mentions = |file: &Path| {
        let text = std::fs::read_to_string(file).unwrap().to_lowercase();
        let lines = text.lines().zip(1..);
        let lines = lines.filter(|(line, _)| NAMES.iter().any(|name| line.contains(name)));
        lines
            .map(|(_, number)| format!("{}:{number}", file.display()))
            .collect::<Vec<_>>()
    };
    assert!(!mentions(&source.join("registry.rs")).is_empty());
    let is_allowed = |file: &PathBuf| {
        ALLOWED
            .iter()
            .any(|path| file.starts_with(source.join(path)))
    };
    let others = files(&source).into_iter().filter(|file| !is_allowed(file));
    assert_eq!(
        others.flat_map(|file| mentions(&file)).collect::<Vec<_>>(),
        [""; 0]
    );
}
