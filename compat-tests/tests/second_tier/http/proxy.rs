use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use weida_testkit::{Process, Ready, TestCa, bin, eventually, free_address};

use crate::http::harness::{Folder, PASSWORD, TIMEOUT, recipe, serve};

/// A name that resolves to 127.0.0.1, but that the gateway does not recognize as this machine.
const OUTSIDE: &str = "127.1";

async fn tinyproxy(folder: &Folder, address: SocketAddr, password: &str) -> Process {
    let port = address.port();
    let config =
        format!("Listen 127.0.0.1\nPort {port}\nLogLevel Connect\nBasicAuth gateway {password}\n");
    (folder.start(&["tinyproxy", "-d", "-c"], &config, address)).await
}

async fn assert_logs(process: &Process, text: &str) {
    let line = process.wait_for_line(text, TIMEOUT).await;
    assert!(line.is_some(), "{text}: {:?}", process.stdout());
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_https_and_oauth_pass_the_proxy_once_it_accepts_the_login() {
    let folder = Folder::new();
    let authority = TestCa::new().unwrap();
    let certificate = authority.server(&["outside.example"]).unwrap();
    certificate.write_to(folder.0.path(), "server").unwrap();
    folder.write("ca.pem", authority.pem());
    let secure = free_address();
    let listener = format!(
        "listener {} 127.0.0.1\ncertfile server.pem\nkeyfile server.key\nlog_type debug",
        secure.port()
    );
    let (plant, cloud) = tokio::join!(folder.mosquitto(""), folder.mosquitto(&listener));
    let (login, _login) = serve(None, |_| (200, r#"{"access_token": "Token-1"}"#.into())).await;
    let alarms = Arc::<Mutex<Vec<_>>>::default();
    let received = Arc::clone(&alarms);
    let (api, _api) = serve(Some(&certificate), move |request| {
        received.lock().unwrap().push(request);
        (200, String::new())
    })
    .await;

    let address = free_address();
    let mut proxy = tinyproxy(&folder, address, "another").await;
    let [secure, api, login] = [secure, api, login].map(|at| format!("{OUTSIDE}:{}", at.port()));
    let tls = "tls = { ca_file = 'ca.pem', server_name = 'outside.example' }";
    let changes = [
        ("mqtt://127.0.0.1:1883", &*plant.url()),
        ("proxy.example:3128", &address.to_string()),
        ("cloud.example\"", &format!("{secure}\"\n{tls}")),
        (
            "api.example\"",
            &format!("{api}\"\n{tls}\nallow_plaintext_password = true"),
        ),
        ("https://login.example", &format!("http://{login}")),
    ];
    let config = recipe("Reach the outside through a proxy", &changes);
    let url = format!("http://gateway:{PASSWORD}@{address}");
    let variables = [("HTTPS_PROXY", &*url), ("HTTP_PROXY", &url)];
    let gateway = folder.gateway(&config, &variables).await;
    plant.wait_for_subscriber("plant/#").await;
    plant.wait_for_subscriber("alarm/#").await;
    plant
        .publish([("plant/7/temp", "21.5"), ("alarm/7", "hot")])
        .await;
    let mut outputs = String::new();
    for route in ["readings", "alarms"] {
        let path = format!("/api/v1/routes/{route}");
        let reason = "the proxy requires a valid login";
        outputs += &gateway.wait_for_page(&path, reason, TIMEOUT).await;
    }
    assert!(alarms.lock().unwrap().is_empty());

    proxy.kill().unwrap();
    let proxy = tinyproxy(&folder, address, PASSWORD).await;
    assert_logs(&cloud.process, "'plant/7/temp'").await;
    assert!(eventually(|| !alarms.lock().unwrap().is_empty(), TIMEOUT).await);
    let alarm = alarms.lock().unwrap().remove(0);
    assert_eq!(alarm.body(), "hot");
    assert_eq!(alarm.headers()["authorization"], "Bearer Token-1");
    assert!(!alarm.headers().contains_key("proxy-authorization"));
    assert_logs(&proxy, &format!("CONNECT {secure} ")).await;
    assert_logs(&proxy, &format!("CONNECT {api} ")).await;
    assert_logs(&proxy, &format!("POST http://{login}/token ")).await;
    outputs += &gateway
        .wait_for_page("/api/v1/config", "token_url", TIMEOUT)
        .await;
    outputs.extend(gateway.process.stderr());
    assert!(!outputs.contains(PASSWORD) && !outputs.contains("Token-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_posts_to_a_url_through_the_proxy_unless_no_proxy_names_it() {
    let folder = Folder::new();
    let address = free_address();
    let (_proxy, mosquitto) =
        tokio::join!(tinyproxy(&folder, address, PASSWORD), folder.mosquitto(""));
    let requests = Arc::<Mutex<Vec<_>>>::default();
    let received = Arc::clone(&requests);
    let (hook, _hook) = serve(None, move |request| {
        received.lock().unwrap().push(request);
        (204, String::new())
    })
    .await;
    for (topic, no_proxy) in [("proxied/7", "example.org"), ("direct/7", OUTSIDE)] {
        let url = format!("http://{OUTSIDE}:{}/in?key=a@b", hook.port());
        let bridge = Process::builder(bin("weida-gateway").unwrap())
            .args(["bridge", "--from", &mosquitto.url(), "--topic", topic])
            .args(["--to", &url, "--to-topic", "/{topic}"])
            .env("XDG_STATE_HOME", folder.0.path())
            .env("http_proxy", format!("gateway:{PASSWORD}@{address}"))
            .env("no_proxy", no_proxy)
            .ready(Ready::Line("is running".to_owned()))
            .ready_within(TIMEOUT);
        let bridge = bridge.spawn().await.unwrap();
        mosquitto.wait_for_subscriber(topic).await;
        mosquitto.publish([(topic, "21.5")]).await;
        let posted = || {
            requests
                .lock()
                .unwrap()
                .pop()
                .filter(|sent| sent.method() == "POST")
        };
        let request = weida_testkit::eventually_some(async || posted(), TIMEOUT)
            .await
            .unwrap();
        assert_eq!(request.uri(), &*format!("/in/{topic}?key=a@b"));
        assert_eq!(request.body(), "21.5");
        assert_eq!(request.headers().contains_key("via"), no_proxy != OUTSIDE);
        let output = [bridge.stdout(), bridge.stderr()].concat().concat();
        assert!(!output.contains("a@b"), "{output}");
    }
}
