//! The Helm chart, the Compose files, the book and the workflows, checked with their own tools.

mod book;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

fn docker() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker")
}

/// Returns the folder into which `compat-tests/install` installs.
fn cache() -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache");
    cache.unwrap_or_else(home).join("weida")
}

/// Returns the program that `compat-tests/install` installed, or else the one on `PATH`.
fn tool(name: &str) -> PathBuf {
    let installed = cache().join("conda/bin").join(name);
    if installed.exists() {
        installed
    } else {
        name.into()
    }
}

fn output(command: &mut Command) -> Result<String, Box<dyn Error>> {
    let output = command.output();
    let output =
        output.unwrap_or_else(|error| panic!("{command:?}: {error}: run compat-tests/install"));
    let [out, err] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if output.status.success() {
        Ok(out)
    } else {
        Err(format!("{out}{err}").into())
    }
}

fn render(extra_arguments: &[&str]) -> Result<String, Box<dyn Error>> {
    let mut helm = Command::new(tool("helm"));
    output(
        helm.args(["template", "plant", "helm"])
            .args(extra_arguments)
            .current_dir(docker()),
    )
}

const CONFIG: [&str; 2] = ["--set-file", "config=kubernetes/gateway.toml"];

/// Validates manifests against the Kubernetes schemas, skipping Prometheus custom resources.
fn assert_valid(text: &str) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("all.yaml");
    let manifests = text
        .split("---\n")
        .filter(|manifest| !manifest.contains("monitoring.coreos.com"));
    std::fs::write(&file, manifests.collect::<Vec<_>>().join("---\n")).unwrap();
    let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
    let mut validate = Command::new(PathBuf::from(venv).join("bin/kubernetes-validate"));
    output(validate.arg("--strict").arg(&file)).unwrap_or_else(|error| panic!("{error}\n{text}"));
}

/// The plain manifests must equal the rendered chart. `BLESS=1` rewrites them.
#[test]
fn manifests_match_the_chart() {
    let rendered = render(&[&CONFIG[..], &["--no-hooks"]].concat()).unwrap();
    assert_valid(&rendered);
    let file = docker().join("kubernetes/gateway.yaml");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, &rendered).unwrap();
    }
    let committed = std::fs::read_to_string(&file).unwrap();
    assert!(
        committed == rendered,
        "docker/kubernetes/gateway.yaml is out of date: run with BLESS=1"
    );
}

#[test]
fn every_part_of_the_chart_renders() {
    let all = "secret=passwords,networkPolicy.enabled=true,serviceMonitor.enabled=true,\
        serviceMonitor.tokenSecret.name=scraper,prometheusRule.enabled=true,storage.className=fast";
    let rendered = render(&[&CONFIG[..], &["--set", all]].concat()).unwrap();
    assert_valid(&rendered);
    for expected in [
        "kind: NetworkPolicy",
        "kind: ServiceMonitor",
        "credentials: { name: \"scraper\", key: \"admin_token\" }",
        "alert: WeidaGatewayAlarm",
        "secretName: passwords",
        "storageClassName: fast",
    ] {
        assert!(rendered.contains(expected), "{expected}");
    }
    let error = render(&[]).unwrap_err().to_string();
    assert!(error.contains("give the configuration"), "{error}");
}

#[test]
fn usual_values_reach_their_objects() {
    // The pods are those of the gateways, of the check, and of NATS or HAProxy.
    let counts = [
        ("imagePullSecrets[0].name=our-registry", 3),
        ("podSecurityContext.runAsUser=1000450001", 3),
        ("securityContext.runAsGroup=1000450002", 3),
        ("nodeSelector.pool=our-nodes", 3),
        ("tolerations[0].key=our-taint", 3),
        ("priorityClassName=our-priority", 3),
        ("env[0].name=OUR_VARIABLE", 2),
        ("envFrom[0].secretRef.name=our-login", 2),
        ("podAnnotations.team=our-annotation", 2),
        ("podLabels.team=our-label", 1),
        (
            "extraVolumeMounts[0].name=v,extraVolumeMounts[0].mountPath=/our-path",
            2,
        ),
        (
            "extraVolumes[0].name=v,extraVolumes[0].persistentVolumeClaim.claimName=our-data",
            1,
        ),
        ("serviceAccount.annotations.role=our-role", 1),
        (
            "serviceMonitor.enabled=true,serviceMonitor.labels.release=our-prometheus",
            1,
        ),
    ];
    let values = counts.map(|(value, _)| value).join(",");
    for mode in ["cluster.enabled=true,secret=key", "fleet.enabled=true"] {
        let rendered = render(&[&CONFIG[..], &["--set", mode, "--set", &values]].concat()).unwrap();
        for (value, count) in counts {
            let (_, text) = value.rsplit_once('=').unwrap();
            assert_eq!(rendered.matches(text).count(), count, "{mode}: {value}");
        }
    }
}

#[test]
fn schema_rejects_unknown_values_and_a_numeric_tag() {
    for value in ["persistence.size=1Gi", "cluster.nats.size=1", "image.tag=1"] {
        let error = render(&[&CONFIG[..], &["--set", value]].concat()).unwrap_err();
        assert!(error.to_string().contains("schema"), "{error}");
    }
}

/// Returns the text of the block scalar `key` of a ConfigMap.
fn embedded_file(rendered: &str, key: &str) -> String {
    let (_, rest) = rendered.split_once(&format!("  {key}: |\n")).unwrap();
    let lines = rest.lines().map_while(|line| line.strip_prefix("    "));
    lines.collect::<Vec<_>>().join("\n")
}

/// Runs `weida-gateway check` on a main file and a file in `conf.d`.
fn assert_gateway_accepts(main: &Path, included: &str) {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    std::fs::create_dir(path("conf.d")).unwrap();
    std::fs::write(path("conf.d/cluster.toml"), included).unwrap();
    let token = r#"token_file = "/run/secrets/admin_token""#;
    let main = std::fs::read_to_string(main).unwrap();
    let main = main.replace(token, r#"token_env = "TOKEN""#);
    std::fs::write(path("gateway.toml"), main).unwrap();
    let mut check = Command::new(weida_testkit::bin("weida-gateway").unwrap());
    check.env("TOKEN", "0123456789abcdef".repeat(2));
    check.env("WEIDA_GATEWAY__GATEWAY__DATA_DIR", path("data"));
    output(check.arg("check").current_dir(folder.path())).unwrap();
}

fn assert_nats_accepts(config: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config).unwrap();
    let venv = std::env::var_os("WEIDA_VENV").expect("WEIDA_VENV is set by compat-tests/run");
    let mut server = Command::new(PathBuf::from(venv).join("bin/nats-server"));
    output(server.args(["-t", "--name", "n", "-c"]).arg(file.path())).unwrap();
}

#[test]
fn chart_renders_a_cluster() {
    let render_with = |values: &str| {
        let values = format!("cluster.enabled=true,networkPolicy.enabled=true,{values}");
        render(&[&CONFIG[..], &["--set", &values]].concat())
    };
    let bundled = render_with("secret=key").unwrap();
    assert_eq!(bundled.matches("kind: PodDisruptionBudget").count(), 2);
    assert_nats_accepts(&embedded_file(&bundled, "nats.conf"));
    let main = docker().join("kubernetes/gateway.toml");
    assert_gateway_accepts(&main, &embedded_file(&bundled, "cluster.toml"));

    let standbys = render_with("secret=key,cluster.broker=own").unwrap();
    assert!(standbys.contains("resourceNames: [plant-weida-gateway-0,plant-weida-gateway-1]"));
    assert!(!standbys.contains("volumeClaimTemplates"));
    let own = "\n[[broker]]\nname = 'own'\nurl = 'nats://own'";
    assert_gateway_accepts(&main, &(embedded_file(&standbys, "cluster.toml") + own));
    assert_valid(&(bundled + &standbys));

    let error = render_with("secret=").unwrap_err().to_string();
    assert!(error.contains("identity.key"), "{error}");
}

#[test]
fn files_of_the_compose_cluster_are_valid() {
    let folder = docker().join("cluster");
    assert_gateway_accepts(&folder.join("gateway.toml"), "");
    assert_nats_accepts(&std::fs::read_to_string(folder.join("nats.conf")).unwrap());
    assert_haproxy_accepts(&std::fs::read_to_string(folder.join("haproxy.cfg")).unwrap());
}

fn assert_haproxy_accepts(config: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{config}\n")).unwrap();
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    output(haproxy.args(["-c", "-f"]).arg(file.path())).unwrap();
}

#[test]
fn files_of_the_compose_fleet_are_valid() {
    let folder = docker().join("fleet");
    assert_gateway_accepts(&folder.join("jetstream.toml"), "");
    assert_gateway_accepts(&folder.join("kafka.toml"), "");
    let haproxy = std::fs::read_to_string(folder.join("haproxy.cfg")).unwrap();
    assert_haproxy_accepts(&haproxy);
    let compose = std::fs::read_to_string(docker().join("compose.fleet.yaml")).unwrap();
    for number in 1..=3 {
        let address = format!("10.203.84.10{number}");
        assert!(haproxy.contains(&format!("server gateway-{number} {address}:")));
        assert!(compose.contains(&format!("ipv4_address: {address}\n")));
    }
}

fn render_fleet(values: &str) -> Result<String, Box<dyn Error>> {
    let values = format!("fleet.enabled=true,{values}");
    render(&[
        "--set-file",
        "config=fleet/jetstream.toml",
        "--set",
        &values,
    ])
}

/// Returns the lines of a fleet's `haproxy.cfg` between its `bind` and its first server.
fn balancing_rules(config: &str) -> &str {
    let (_, rest) = config.split_once("bind :1883\n").unwrap();
    rest.split_once("server gateway-").unwrap().0
}

#[test]
fn chart_renders_a_fleet() {
    let rendered = render_fleet("fleet.replicas=4,networkPolicy.enabled=true").unwrap();
    assert_valid(&rendered);
    assert!(rendered.contains("replicas: 4\n"));
    assert!(rendered.contains("volumeClaimTemplates"));
    assert!(!rendered.contains("[cluster]"));
    let haproxy = embedded_file(&rendered, "haproxy.cfg") + "\n";
    for index in 0..4 {
        let name = format!("plant-weida-gateway-{index}");
        assert!(rendered.contains(&format!("kind: Service\nmetadata:\n  name: {name}\n")));
        assert!(rendered.contains(&format!("pod-name: {name}\n")));
        assert!(haproxy.contains(&format!(" {name}:1883 id {} weight 100\n", index + 1)));
    }
    // The tests of a running fleet use this file.
    let tested = std::fs::read_to_string(docker().join("fleet/haproxy.cfg")).unwrap();
    assert_eq!(balancing_rules(&haproxy), balancing_rules(&tested));

    for (values, expected) in [
        ("cluster.enabled=true,secret=key", "set only one of"),
        (
            "ports[0].name=other,ports[0].port=1",
            "an entry named `mqtt`",
        ),
    ] {
        let error = render_fleet(values).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn chart_renders_a_fleet_with_tls() {
    let rendered = render_fleet("fleet.haproxy.tlsSecret=certificate").unwrap();
    assert_valid(&rendered);
    let folder = tempfile::tempdir().unwrap();
    let server = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    for (name, pem) in [
        ("server.pem", server.cert.pem()),
        ("server.pem.key", server.signing_key.serialize_pem()),
    ] {
        assert!(rendered.contains(&format!("path: {name} ")));
        std::fs::write(folder.path().join(name), pem).unwrap();
    }
    let haproxy = embedded_file(&rendered, "haproxy.cfg")
        .replace("/run/secrets/tls", folder.path().to_str().unwrap())
        .replace("plant-weida-gateway-", "127.0.1.");
    assert!(haproxy.contains("bind :8883 ssl"));
    assert_haproxy_accepts(&haproxy);
}

#[test]
fn workflows_pass_actionlint() {
    let workflows = docker().join("../.github/workflows").read_dir().unwrap();
    let mut actionlint = Command::new(tool("actionlint"));
    actionlint.arg("-shellcheck").arg(tool("shellcheck"));
    actionlint.args(workflows.map(|entry| entry.unwrap().path()));
    output(&mut actionlint).unwrap_or_else(|report| panic!("{report}"));
}
