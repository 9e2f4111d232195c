//! MQTT clients that prove a key: the stock clients with a certificate, against the running gateway. [mqtt 9.1]

use std::path::Path;

use weida_testkit::{Process, TestCa, TestCert, free_port};

use crate::world::{Gateway, PATIENCE, finish};

/// A listener that lets in who has a certificate of `authority`; `press-*` may publish below their own name.
async fn gateway(folder: &Path, authority: &TestCa) -> Gateway {
    let ca = authority.write_to(folder).unwrap();
    let own = authority.server(&["localhost", "127.0.0.1"]).unwrap();
    let (cert, key) = own.write_to(folder, "server").unwrap();
    let admin = free_port();
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[listen]]
name = "secure"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["client-cert"]
tls = {{ cert_file = {cert:?}, key_file = {key:?}, client_ca_file = {ca:?}, client_auth = "required" }}
[[grant]]
who = ["cert-subject:CN=press-7"]
publish = ["{{user}}/#"]
[[grant]]
who = ["cert-subject:CN=display"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
"##
    ))
    .await
}

/// The arguments of a Mosquitto client that trusts `folder`'s authority and, with one, proves a certificate.
fn tls(folder: &Path, port: u16, name: &str, cert: Option<&TestCert>) -> Vec<String> {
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

/// `mosquitto_pub --cafile --cert --key`: who proved a certificate may what grants say of its name, and nobody else anything.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_9_1_a_certificate_is_who_a_client_is() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let authority = TestCa::new().unwrap();
    let gateway = gateway(folder, &authority).await;
    let port = gateway.mqtt_port;
    let display = authority.client("display").unwrap();
    let subscriber = Process::builder("stdbuf")
        .args(["-oL", "mosquitto_sub", "-d", "-v", "-t", "#"])
        .args(tls(folder, port, "display", Some(&display)))
        .spawn()
        .await
        .unwrap();
    assert!(subscriber.line("Subscribed", PATIENCE).await.is_some());

    let publish = async |name: &str, cert: Option<&TestCert>, topic: &str| {
        let mut arguments = tls(folder, port, name, cert);
        arguments.extend(["-q", "1", "-m", "hot", "-t", topic].map(str::to_owned));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let (code, _, said) = finish("mosquitto_pub", &arguments, b"").await;
        (code, said)
    };
    let press = authority.client("press-7").unwrap();
    let (code, said) = publish("press", Some(&press), "press-7/temp").await;
    assert_eq!(code, Some(0), "{said}");
    assert!(!said.contains("uthor"), "{said}");
    let arrived = subscriber.line("press-7/temp hot", PATIENCE).await;
    assert!(arrived.is_some(), "{:?}", subscriber.stdout());

    let (_, said) = publish("press", Some(&press), "press-8/temp").await;
    assert!(said.contains("uthor") || said.contains("135"), "{said}");
    let (code, said) = publish("none", None, "press-7/temp").await;
    assert_ne!(
        code,
        Some(0),
        "a client without a certificate is rejected: {said}"
    );
    let stranger = TestCa::new().unwrap().client("press-7").unwrap();
    let (code, said) = publish("stranger", Some(&stranger), "press-7/temp").await;
    assert_ne!(
        code,
        Some(0),
        "a certificate from another CA is rejected: {said}"
    );
    let others = |line: &String| line.ends_with(" hot") && !line.starts_with("press-7/temp");
    assert!(!subscriber.stdout().iter().any(others));
}
