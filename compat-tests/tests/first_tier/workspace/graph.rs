//! The dependency graph of the workspace, read from `cargo metadata`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::OnceLock;

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, PackageId};

/// The workspace crates that each crate may have as normal or build dependencies.
const ALLOWED: &[(&str, &[&str])] = &[
    ("weida-core", &[]),
    ("weida-protocol", &["weida-core"]),
    ("weida", &["weida-core", "weida-protocol"]),
    ("weida-broker", &["weida-core", "weida", "weida-store"]),
    ("weida-engine", &["weida-core"]),
    ("weida-store", &[]),
    ("weida-time", &[]),
    ("weida-net", &["weida-engine"]),
    ("weida-login", &["weida-engine", "weida-net"]),
    ("weida-cluster", &["weida-engine"]),
    ("weida-expr", &["weida-engine", "weida-time"]),
    ("weida-mqtt", &["weida-core", "weida-engine", "weida-net"]),
    ("weida-nats", &["weida-core", "weida-engine", "weida-net"]),
    ("weida-amqp", &["weida-core", "weida-engine", "weida-net"]),
    (
        "weida-http",
        &["weida-core", "weida-engine", "weida-net", "weida-time"],
    ),
    ("weida-kafka", &["weida-core", "weida-engine", "weida-net"]),
    (
        "weida-postgres",
        &["weida-engine", "weida-net", "weida-time"],
    ),
    ("weida-file", &["weida-engine", "weida-net"]),
    ("weida-zmq", &["weida-core", "weida-engine"]),
    // The only adapter that may depend on the runtime.
    (
        "weida-native",
        &[
            "weida-core",
            "weida",
            "weida-engine",
            "weida-broker",
            "weida-net",
        ],
    ),
    (
        "weida-gateway",
        &[
            "weida-core",
            "weida",
            "weida-engine",
            "weida-native",
            "weida-amqp",
            "weida-login",
            "weida-cluster",
            "weida-expr",
            "weida-file",
            "weida-http",
            "weida-kafka",
            "weida-mqtt",
            "weida-nats",
            "weida-net",
            "weida-postgres",
            "weida-store",
            "weida-zmq",
        ],
    ),
    ("weida-testkit", &["weida-core", "weida-engine"]),
    ("weida-compat-tests", &["weida", "weida-testkit"]),
];

/// The crates that each crate must not depend on, even indirectly.
const UNREACHABLE: &[(&str, &[&str])] = &[
    ("weida-core", &["tokio", "quinn", "rustls"]),
    ("weida-protocol", &["tokio", "quinn", "rustls", "ciborium"]),
    ("weida-engine", &["quinn", "rustls", "weida"]),
    ("weida-mqtt", &["quinn", "weida", "weida-protocol"]),
    (
        "weida-nats",
        &["quinn", "weida", "weida-protocol", "weida-mqtt"],
    ),
    (
        "weida-amqp",
        &["quinn", "weida", "weida-protocol", "weida-mqtt"],
    ),
    // With the `bridge` feature. Another test checks the library without it.
    ("weida-zmq", &["weida", "weida-protocol", "quinn", "rustls"]),
    // The `tower` feature needs only `tower-service`.
    ("weida", &["weida-engine", "weida-mqtt", "axum", "tower"]),
    ("weida-broker", &["weida-engine", "tower"]),
    (
        "weida-gateway",
        &["weida-runtime", "openssl-sys", "rumqttd", "zeromq"],
    ),
];

pub(crate) fn metadata() -> &'static Metadata {
    static METADATA: OnceLock<Metadata> = OnceLock::new();
    METADATA.get_or_init(|| {
        MetadataCommand::new()
            .manifest_path(concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml"))
            // Crates for other platforms have not been downloaded.
            .other_options(
                ["--locked", "--offline", "--filter-platform=host-tuple"].map(String::from),
            )
            .exec()
            .expect("cargo metadata works in this workspace")
    })
}

fn members() -> BTreeMap<&'static str, &'static PackageId> {
    let metadata = metadata();
    metadata
        .workspace_packages()
        .iter()
        .map(|package| (package.name.as_str(), &package.id))
        .collect()
}

/// Returns the names of the packages in [`packages_of`].
fn reachable(from: &str) -> BTreeSet<String> {
    let packages = packages_of(from);
    let names = packages.iter().map(|id| metadata()[id].name.to_string());
    names.collect()
}

/// Returns the direct and indirect normal and build dependencies of a workspace crate.
fn packages_of(from: &str) -> BTreeSet<&'static PackageId> {
    let metadata = metadata();
    let resolve = metadata.resolve.as_ref().expect("a resolved graph");
    let nodes: BTreeMap<_, _> = resolve.nodes.iter().map(|node| (&node.id, node)).collect();
    let mut queue = VecDeque::from([members()[from]]);
    let mut seen = BTreeSet::new();
    while let Some(id) = queue.pop_front() {
        for dependency in &nodes[id].deps {
            let shipped = dependency
                .dep_kinds
                .iter()
                .any(|kind| matches!(kind.kind, DependencyKind::Normal | DependencyKind::Build));
            if shipped && seen.insert(&dependency.pkg) {
                queue.push_back(&dependency.pkg);
            }
        }
    }
    seen
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let metadata = metadata();
    let allowed: BTreeMap<_, _> = ALLOWED.iter().copied().collect();
    let members = members();
    assert_eq!(
        members.keys().copied().collect::<BTreeSet<_>>(),
        allowed.keys().copied().collect::<BTreeSet<_>>(),
        "a crate was added or removed: update ALLOWED"
    );
    for (name, id) in &members {
        for dependency in &metadata[*id].dependencies {
            let is_member =
                dependency.path.is_some() && members.contains_key(dependency.name.as_str());
            if is_member && dependency.kind != DependencyKind::Development {
                assert!(
                    allowed[name].contains(&dependency.name.as_str()),
                    "{name} must not depend on {}",
                    dependency.name
                );
            }
        }
    }
}

/// Cargo refuses to publish with no allowed registry, and to choose among several.
#[test]
fn no_crate_can_be_published_without_naming_a_registry() {
    for package in metadata().workspace_packages() {
        let registries = package.publish.as_ref().map(Vec::len);
        assert!(matches!(registries, Some(0 | 2)), "{}", package.name);
    }
}

#[test]
fn forbidden_crates_are_not_indirect_dependencies() {
    assert!(reachable("weida-gateway").contains("quinn"));
    for (from, forbidden) in UNREACHABLE {
        let names = reachable(from);
        for name in *forbidden {
            assert!(!names.contains(*name), "{from} reaches {name}");
        }
    }
}

/// Uses `cargo tree`, because `cargo metadata` unifies the features of the whole workspace.
#[test]
fn zmq_library_depends_on_no_other_weida_crate_by_default() {
    let alone = dependencies("adapters/zmq", &[]);
    assert!(alone.contains("tokio"), "{alone:?}");
    let ours = alone.iter().filter(|name| name.starts_with("weida"));
    assert_eq!(ours.collect::<Vec<_>>(), ["weida-zmq"]);
    assert!(dependencies("adapters/zmq", &["--features", "bridge"]).contains("weida-engine"));
}

#[test]
fn store_and_tower_are_optional_for_programs() {
    for (package, feature, dependency) in [
        ("weida/broker", "store", "weida-store"),
        ("weida/runtime", "tower", "tower-service"),
    ] {
        assert!(!dependencies(package, &[]).contains(dependency));
        assert!(dependencies(package, &["--features", feature]).contains(dependency));
    }
}

/// With two providers, rustls panics in other libraries that rely on its default.
#[test]
fn libraries_enable_only_the_chosen_tls_provider() {
    for (package, features, chosen, other) in [
        ("weida/runtime", "aws-lc-rs", "aws-lc-rs", "ring"),
        ("weida/runtime", "ring,cli", "ring", "aws-lc-rs"),
        ("weida/runtime", "generate", "ring", "aws-lc-rs"),
        ("weida/broker", "ring,store", "ring", "aws-lc-rs"),
    ] {
        let names = dependencies(package, &["--no-default-features", "--features", features]);
        assert!(names.contains(chosen), "{package} with {features}");
        assert!(!names.contains(other), "{package} with {features}");
    }
}

/// `.ci/run` also checks the result: after the tests are built, the demo compiles nothing.
#[test]
fn demo_selects_the_features_of_the_tests() {
    let config: toml::Table = super::read(".cargo/config.toml").parse().unwrap();
    let alias = config["alias"]["demo"].as_str().unwrap();
    assert!(
        alias.starts_with("run --example gateway -- "),
        "a package, a feature or a profile would give the demo a build of its own: {alias}"
    );
    assert_eq!(
        BTreeSet::from_iter(metadata().workspace_default_members.iter()),
        BTreeSet::from_iter(&metadata().workspace_members),
        "the demo gets the features of the default members, and the tests those of all members"
    );
}

#[test]
fn installed_programs_have_no_test_features() {
    for folder in ["gateway", "weida/runtime"] {
        let tree = tree(folder, &["--format", "{p} {f}"]);
        assert!(tree.contains("rt-multi-thread"), "{tree}");
        // Only the published crate, a peer in the tests, uses a second TLS provider.
        assert!(!tree.contains("\nring "), "{folder} is built with ring");
        for line in tree.lines().filter(|line| line.contains("test-util")) {
            // `tryhard`, a dependency of async-nats, always enables this feature of tokio.
            let is_forced = line.starts_with("tokio ") && tree.contains("\ntryhard ");
            assert!(is_forced, "{folder} is built with {line}");
        }
    }
    for package in metadata().workspace_packages() {
        for dependency in &package.dependencies {
            let is_shipped = dependency.kind != DependencyKind::Development;
            let features = &dependency.features;
            assert!(
                !is_shipped || features.iter().all(|feature| feature != "test-util"),
                "{} enables {}/test-util outside its dev-dependencies",
                package.name,
                dependency.name
            );
        }
    }
}

/// Returns the names of the crates that the crate in `folder` is built from.
fn dependencies(folder: &str, features: &[&str]) -> BTreeSet<String> {
    let tree = tree(folder, features);
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    names.map(ToOwned::to_owned).collect()
}

/// Returns the output of `cargo tree` for the crate in `folder`, without its dev-dependencies.
fn tree(folder: &str, options: &[&str]) -> String {
    let output = std::process::Command::new(env!("CARGO"))
        .args(["tree", "-e", "normal,build", "--manifest-path"])
        .arg(format!("{folder}/Cargo.toml"))
        .args(["--prefix", "none", "--locked", "--offline"])
        .args(options)
        // These would unify the features of the workspace.
        .env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION")
        .env_remove("CARGO_UNSTABLE_FEATURE_UNIFICATION")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("cargo runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Test dependencies are exempt: rumqttd uses another `axum`.
#[test]
fn major_libraries_are_shipped_in_one_version() {
    let shipped: BTreeSet<_> = members()
        .into_keys()
        .filter(|name| *name != "weida-compat-tests")
        .flat_map(packages_of)
        .collect();
    for name in [
        "rustls",
        "quinn",
        "quinn-proto",
        "tokio",
        "aws-lc-rs",
        "tower",
        "axum",
        "bytes",
    ] {
        let versions: Vec<_> = shipped
            .iter()
            .map(|id| &metadata()[*id])
            .filter(|package| package.name.as_str() == name)
            .map(|package| package.version.to_string())
            .collect();
        assert_eq!(versions.len(), 1, "{name} is built in {versions:?}");
    }
}
