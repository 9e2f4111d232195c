//! Logs in with the service account tokens of a real Kubernetes API server.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;
use weida_testkit::{Gateway, Process, Ready, TestCa, eventually_some, free_address};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a program that `compat-tests/install` has installed, and waits for it to listen.
async fn start(name: &str, arguments: &str, folder: &Path, ready: Ready) -> Process {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache");
    let programs = cache.unwrap_or_else(home).join("weida/kubernetes/bin");
    let process = Process::builder(programs.join(name))
        .args(arguments.split(' '))
        .current_dir(folder)
        .ready(ready)
        .ready_within(TIMEOUT)
        .grace(Duration::ZERO);
    process.spawn().await.expect("run compat-tests/install")
}

/// Posts JSON with a bearer token, and returns the status code and the response.
async fn post(folder: &Path, url: &str, token: &str, body: &Value) -> (String, Value) {
    let output = Command::new("curl")
        .args([
            "-s",
            "--noproxy",
            "*",
            "--cacert",
            "ca.pem",
            "-w",
            "%{stderr}%{http_code}",
        ])
        .args(["--oauth2-bearer", token, "--json", &body.to_string(), url])
        .current_dir(folder)
        .output();
    let output = output.await.unwrap();
    let body = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (String::from_utf8(output.stderr).unwrap(), body)
}

#[tokio::test]
async fn pod_logs_in_with_keys_that_are_discovered_with_the_gateways_own_token() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let authority = TestCa::new().unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(folder.join(name), text).unwrap();
        std::fs::set_permissions(folder.join(name), Permissions::from_mode(0o600)).unwrap();
    };
    write("ca.pem", authority.pem());
    write("users.csv", "admin,admin,1,system:masters\n");
    let certificate = authority.server(&["127.0.0.1"]).unwrap();
    certificate.write_to(folder, "server").unwrap();
    let [etcd, peers, api, web, admin] = [(); 5].map(|()| free_address());

    let arguments = format!(
        "--unsafe-no-fsync --listen-peer-urls=http://{peers} --listen-client-urls=http://{etcd} \
         --advertise-client-urls=http://{etcd}"
    );
    let _etcd = start("etcd", &arguments, folder, Ready::Port(etcd)).await;
    let arguments = format!(
        "--etcd-servers=http://{etcd} --bind-address=127.0.0.1 --secure-port={} \
         --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
         --tls-cert-file=server.pem --tls-private-key-file=server.key \
         --token-auth-file=users.csv --authorization-mode=RBAC \
         --service-account-issuer=https://{api} --service-account-key-file=server.pem \
         --service-account-signing-key-file=server.key",
        api.port()
    );
    let _api = start("kube-apiserver", &arguments, folder, Ready::Port(api)).await;

    let accounts = format!("https://{api}/api/v1/namespaces/default/serviceaccounts");
    let token = async |audience: &str| {
        let account = json!({ "metadata": { "name": "web" } });
        post(folder, &accounts, "admin", &account).await;
        let request = json!({ "spec": { "audiences": [audience] } });
        let (_, response) = post(folder, &format!("{accounts}/web/token"), "admin", &request).await;
        response["status"]["token"].as_str().map(str::to_owned)
    };
    let issuer = format!("https://{api}");
    let own = eventually_some(|| token(&issuer), TIMEOUT).await.unwrap();
    let pod = token("gateway").await.unwrap();

    write("token", &own);
    write(
        "gateway.toml",
        &format!(
            "gateway.data_dir = 'data'\nadmin.bind = '{admin}'\nstore.min_free_disk = '0B'\n\
             [[credential]]\njwt = {{ issuer = '{issuer}', audience = 'gateway', \
             token_file = 'token', ca_file = 'ca.pem' }}\n\
             [[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '{web}'\nauth = ['jwt']\n\
             [[acl]]\nprincipals = ['user:system:serviceaccount:*']\n\
             publish = ['{{claim.kubernetes.io.namespace}}/#']\n\
             [[listener]]\nname = 'm'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\nauth = ['jwt']\n\
             [[route]]\nname = 'r'\nfrom = {{ listener = 'web' }}\nto = {{ listener = 'm' }}\n\
             on_unroutable = 'drop'"
        ),
    );
    let gateway = Gateway::builder_in(folder).ready_within(TIMEOUT);
    let gateway = gateway.start().await;
    let status = async |topic: &str, token: &str| {
        let url = format!("http://{web}/{topic}");
        post(folder, &url, token, &json!({})).await.0
    };
    // The API server creates the role that may read its keys after it has started.
    let answer = async || Some(status("default/a", &pod).await).filter(|status| status != "503");
    let answer = eventually_some(answer, TIMEOUT).await;
    assert_eq!(
        answer.as_deref(),
        Some("202"),
        "{:?}",
        gateway.process.stderr()
    );
    assert_eq!(status("other/a", &pod).await, "403");
    assert_eq!(status("default/a", &own).await, "401", "another audience");
}
