//! The Helm chart, the book and the GitHub workflows, checked with tools from conda-forge.

use std::path::{Path, PathBuf};
use std::process::Command;

fn docker() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker")
}

/// A program that `compat-tests/install` brought, else one of the machine.
fn tool(name: &str) -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache");
    let own = cache
        .unwrap_or_else(home)
        .join("weida/conda/bin")
        .join(name);
    if own.exists() { own } else { name.into() }
}

fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output();
    let output =
        output.unwrap_or_else(|error| panic!("{command:?}: {error}: run compat-tests/install"));
    let [out, err] =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    match output.status.success() {
        true => Ok(out),
        false => Err(format!("{out}{err}")),
    }
}

fn render(more: &[&str]) -> Result<String, String> {
    let mut helm = Command::new(tool("helm"));
    output(
        helm.args(["template", "plant", "helm"])
            .args(more)
            .current_dir(docker()),
    )
}

const CONFIG: [&str; 2] = ["--set-file", "config=kubernetes/gateway.toml"];

/// What Kubernetes' own schemas say of it; they know nothing of Prometheus' kinds.
fn is_valid(text: &str) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("all.yaml");
    let own = text
        .split("---\n")
        .filter(|it| !it.contains("monitoring.coreos.com"));
    std::fs::write(&file, own.collect::<Vec<_>>().join("---\n")).unwrap();
    let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
    let mut validate = Command::new(PathBuf::from(venv).join("bin/kubernetes-validate"));
    output(validate.arg("--strict").arg(&file)).unwrap_or_else(|why| panic!("{why}\n{text}"));
}

/// The manifests for those who have no Helm are what the chart renders. `BLESS=1` writes them anew.
#[test]
fn the_manifests_are_those_of_the_chart() {
    let rendered = render(&CONFIG).unwrap();
    is_valid(&rendered);
    let file = docker().join("kubernetes/gateway.yaml");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, &rendered).unwrap();
    }
    let kept = std::fs::read_to_string(&file).unwrap();
    assert!(
        kept == rendered,
        "docker/kubernetes/gateway.yaml is out of date: run with BLESS=1"
    );
}

#[test]
fn every_part_of_the_chart_renders() {
    let all = "secret=passwords,networkPolicy.enabled=true,serviceMonitor.enabled=true,prometheusRule.enabled=true,storage.className=fast";
    let rendered = render(&[&CONFIG[..], &["--set", all]].concat()).unwrap();
    is_valid(&rendered);
    for wanted in [
        "kind: NetworkPolicy",
        "kind: ServiceMonitor",
        "alert: WeidaGatewayBrokerDown",
        "secretName: passwords",
        "storageClassName: fast",
    ] {
        assert!(rendered.contains(wanted), "{wanted}");
    }
    let why = render(&[]).unwrap_err();
    assert!(why.contains("give the configuration"), "{why}");
}

/// Every page of the book is there, and no page that belongs into it is forgotten.
#[test]
fn the_book_is_whole() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let folder = tempfile::tempdir().unwrap();
    let mut mdbook = Command::new(tool("mdbook"));
    output(mdbook.arg("build").arg(&docs).arg("-d").arg(folder.path())).unwrap();
    let summary = std::fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let linked = summary
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    let linked: Vec<&str> = linked.collect();
    for page in &linked {
        // A page that is missing is made, empty, by the program.
        let text = std::fs::read_to_string(docs.join(page)).unwrap();
        assert!(text.starts_with("# ") && text.lines().count() > 2, "{page}");
    }
    for part in ["", "protocols", "runtime"] {
        for entry in std::fs::read_dir(docs.join(part)).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&docs).unwrap().to_str().unwrap();
            let is_page = name.ends_with(".md") && !["SUMMARY.md", "progress.md"].contains(&name);
            assert!(
                !is_page || linked.contains(&name),
                "{name} is not in the book"
            );
        }
    }
}

#[test]
fn workflows_pass_actionlint() {
    let workflows = docker().join("../.github/workflows").read_dir().unwrap();
    let mut actionlint = Command::new(tool("actionlint"));
    actionlint.arg("-shellcheck").arg(tool("shellcheck"));
    actionlint.args(workflows.map(|entry| entry.unwrap().path()));
    output(&mut actionlint).unwrap_or_else(|report| panic!("{report}"));
}
