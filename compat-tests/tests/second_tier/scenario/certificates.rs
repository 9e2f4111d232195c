//! Mosquitto clients with TLS client certificates.

use std::path::Path;

use weida_testkit::{Gateway, Process, TIMEOUT, TestCa, TestCert, free_port, run_command};

/// Starts a gateway that requires a certificate from `authority`. `press-7` may publish below its
/// own name.
async fn start_gateway(folder: &Path, authority: &TestCa) -> Gateway {
    let ca = authority.write_to(folder).unwrap();
    let server_cert = authority.server(&["localhost", "127.0.0.1"]).unwrap();
    let (cert, key) = server_cert.write_to(folder, "server").unwrap();
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listener]]
name = "secure"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["client-cert"]
tls = {{ cert_file = {cert:?}, key_file = {key:?}, client_ca_file = {ca:?}, client_auth = "required" }}
[[acl]]
principals = ["cert-subject:CN=press-7"]
publish = ["{{user}}/#"]
[[acl]]
principals = ["cert-subject:CN=display"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// Returns the arguments of a Mosquitto client that trusts the CA in `folder` and optionally
/// presents a certificate.
fn tls_arguments(folder: &Path, port: u16, name: &str, cert: Option<&TestCert>) -> Vec<String> {
    let mut arguments = vec![
        "-V".to_owned(),
        "5".to_owned(),
        "-h".to_owned(),
        "localhost".to_owned(),
        "-p".to_owned(),
        port.to_string(),
        "--cafile".to_owned(),
        folder.join("ca.pem").to_str().unwrap().to_owned(),
    ];
    if let Some(cert) = cert {
        let (cert, key) = cert.write_to(folder, name).unwrap();
        for (option, file) in [("--cert", cert), ("--key", key)] {
            arguments.push(option.to_owned());
            arguments.push(file.to_str().unwrap().to_owned());
        }
    }
    arguments
}

/// ACL rules match the certificate's subject, and clients without a valid certificate are rejected.
#[tokio::test(flavor = "multi_thread")]
async fn certificate_identifies_a_client() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let authority = TestCa::new().unwrap();
    let gateway = start_gateway(folder, &authority).await;
    let port = gateway.mqtt_port;
    let display = authority.client("display").unwrap();
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-v", "-t", "#"])
        .args(tls_arguments(folder, port, "display", Some(&display)))
        .spawn()
        .await
        .unwrap();
    assert!(
        subscriber
            .wait_for_line("Subscribed", TIMEOUT)
            .await
            .is_some()
    );

    let publish = async |name: &str, cert: Option<&TestCert>, topic: &str| {
        let mut arguments = tls_arguments(folder, port, name, cert);
        arguments.extend(["-q", "1", "-m", "hot", "-t", topic].map(str::to_owned));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let (code, _, stderr) = run_command("mosquitto_pub", &arguments, b"").await;
        (code, stderr)
    };
    let press = authority.client("press-7").unwrap();
    let (code, stderr) = publish("press", Some(&press), "press-7/temp").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(!stderr.contains("uthor"), "{stderr}");
    let arrived = subscriber.wait_for_line("press-7/temp hot", TIMEOUT).await;
    assert!(arrived.is_some(), "{:?}", subscriber.stdout());

    let (_, stderr) = publish("press", Some(&press), "press-8/temp").await;
    assert!(
        stderr.contains("uthor") || stderr.contains("135"),
        "{stderr}"
    );
    let (code, stderr) = publish("none", None, "press-7/temp").await;
    assert_ne!(
        code,
        Some(0),
        "a client without a certificate is rejected: {stderr}"
    );
    let untrusted = TestCa::new().unwrap().client("press-7").unwrap();
    let (code, stderr) = publish("outsider", Some(&untrusted), "press-7/temp").await;
    assert_ne!(
        code,
        Some(0),
        "a certificate from another CA is rejected: {stderr}"
    );
    let others = |line: &String| line.ends_with(" hot") && !line.starts_with("press-7/temp");
    assert!(!subscriber.stdout().iter().any(others));
}
