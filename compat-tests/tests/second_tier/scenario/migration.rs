//! Moving from Mosquitto: `import mosquitto`, and brokers with home-made certificates.

use std::path::Path;

use weida_compat_tests::{python, script};
use weida_testkit::mosquitto::{ANONYMOUS, MosquittoBuild};
use weida_testkit::{Gateway, Process, TIMEOUT, bin, free_port, mosquitto, run_command};

/// Makes certificates as most Mosquitto tutorials do. `server.crt` has no extensions, which is
/// X.509 version 1 before OpenSSL 3.2. `no-san.crt` is version 3. `self.crt` has `CA:TRUE`.
const TUTORIAL: &str = "
    umask 077
    openssl req -new -x509 -nodes -days 90 -subj /CN=Home -keyout ca.key -out ca.crt
    openssl req -new -nodes -subj /CN=localhost -keyout server.key -out server.csr
    sign='openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 90'
    $sign -out server.crt
    echo basicConstraints=CA:FALSE > extensions
    $sign -extfile extensions -out no-san.crt
    openssl req -x509 -key server.key -days 90 -subj /CN=localhost -out self.crt";

async fn shell(folder: &Path, commands: &str) -> String {
    let commands = format!("cd {folder:?}\n{commands}");
    let (code, stdout, stderr) = run_command("sh", &["-ec", &commands], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    stdout
}

/// Starts the system's Mosquitto, from which users migrate and which has WebSocket listeners, in
/// `folder`, with `openssl.cnf` from there if it exists.
async fn start(folder: &Path, file: &str, port: u16) -> Process {
    let process = MosquittoBuild::System
        .process(folder, file, port)
        .env("OPENSSL_CONF", folder.join("openssl.cnf"));
    process.spawn().await.unwrap()
}

/// Runs `check --connect`, and returns the error output if it fails.
async fn connect(folder: &Path, url: &str, tls: &str) -> Result<(), String> {
    let file = folder.join("check.toml");
    let config = format!("[[broker]]\nname = \"home\"\nurl = \"{url}\"\ntls = {{ {tls} }}\n");
    std::fs::write(&file, config).unwrap();
    let arguments = ["--config", file.to_str().unwrap(), "check", "--connect"];
    match run_command(bin("weida-gateway").unwrap(), &arguments, b"").await {
        (Some(0), ..) => Ok(()),
        (_, _, stderr) => Err(stderr),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn home_made_certificates_are_explained_and_accepted_by_their_pin() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    shell(folder, TUTORIAL).await;
    let key = "openssl pkey -in server.key -pubout -outform der | openssl dgst -sha256 -r";
    let key = shell(folder, &format!("{key} | cut -c -64")).await;
    let pin = format!("pin = 'sha256:{key}'");
    let text = shell(folder, "openssl x509 -in server.crt -noout -text").await;
    let plain = if text.contains("Version: 1") {
        "X.509 version 1"
    } else {
        "no subjectAltName"
    };
    for version in ["TLSv1.2", "TLSv1.3"] {
        let openssl = format!(
            "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n\
             MaxProtocol = {version}\n"
        );
        std::fs::write(folder.join("openssl.cnf"), openssl).unwrap();
        let listeners = [
            ("server.crt", plain, "mqtts", "mqtt"),
            ("no-san.crt", "no subjectAltName", "mqtts", "mqtt"),
            ("self.crt", "self-signed", "mqtts", "mqtt"),
            ("server.crt", plain, "wss", "websockets"),
        ];
        let ports = listeners.map(|_| free_port());
        let mut config = format!("user root\n{ANONYMOUS}");
        for ((file, .., protocol), port) in listeners.iter().zip(ports) {
            config += &format!(
                "listener {port} 127.0.0.1\nsocket_domain ipv4\nprotocol {protocol}\n\
                 certfile {file}\nkeyfile server.key\n"
            );
        }
        std::fs::write(folder.join("home.conf"), config).unwrap();
        let _broker = start(folder, "home.conf", ports[3]).await;
        let handshake = format!(
            "openssl s_client -brief -connect 127.0.0.1:{} 2>&1",
            ports[0]
        );
        assert!(shell(folder, &handshake).await.contains(version));

        for ((file, reason, scheme, _), port) in listeners.into_iter().zip(ports) {
            let url = format!("{scheme}://localhost:{port}");
            let error = connect(folder, &url, "ca_file = 'ca.crt'")
                .await
                .unwrap_err();
            assert!(error.contains(reason) && error.contains(&pin), "{error}");
            connect(folder, &url, &pin).await.unwrap();
            let print = format!("openssl x509 -in {file} -noout -fingerprint -sha256");
            let fingerprint = format!("pin = {:?}", shell(folder, &print).await);
            connect(folder, &url, &fingerprint).await.unwrap();
        }
        let url = format!("mqtts://127.0.0.1:{}", ports[2]);
        connect(folder, &url, "ca_file = 'self.crt'").await.unwrap();

        let gateway = Gateway::run(&format!(
            "[admin]\nbind = \"127.0.0.1:{}\"\n[[broker]]\nname = 'home'\nurl = '{url}'\n\
             [[route]]\nname = 'copy'\nfrom = {{ broker = 'home', topic = 'a' }}\n\
             to = {{ broker = 'home', topic = 'b' }}\n",
            free_port()
        ))
        .await;
        assert!(gateway.process.wait_for_line(&key, TIMEOUT).await.is_some());
        let has_pin = || async {
            let status = gateway.page("/api/v1/status").await;
            status.contains(&key).then_some(())
        };
        assert!(
            weida_testkit::eventually_some(has_pin, TIMEOUT)
                .await
                .is_some()
        );
    }
}

const ACL: &str = "
topic public/#

user admin
topic readwrite #
topic readwrite $SYS/#

user viewer
topic read sensors/#
topic deny sensors/secret/#

pattern write sensors/%u/#
pattern deny sensors/%u/config
pattern read cmd/%u
pattern read inbox/%c
";

/// Runs `migration_traffic.py` against a site with two bridges, and returns its output.
async fn run_site(folder: &Path, is_converted: bool) -> String {
    let [tcp, websocket, tls, cloud, cloud_tls, plant] = [(); 6].map(|()| free_port());
    let path = folder.display();
    let cloud_settings = format!(
        "{ANONYMOUS}password_file {path}/passwd\nlistener {cloud_tls} 127.0.0.1\n\
         certfile {path}/self.crt\nkeyfile {path}/server.key\n"
    );
    let _cloud = mosquitto::start(folder, cloud, &cloud_settings).await;
    let _plant = mosquitto::start(folder, plant, ANONYMOUS).await;
    let main = format!(
        "user root\n{ANONYMOUS}password_file passwd\nacl_file acl\n\
         listener {websocket} 127.0.0.1\nprotocol websockets\nsocket_domain ipv4\n\
         listener {tls} 127.0.0.1\ncafile ca.crt\ncertfile server.crt\nkeyfile server.key\n\
         listener {tcp} 127.0.0.1\ninclude_dir conf.d\n"
    );
    let bridges = format!(
        "connection cloud\naddress localhost:{cloud_tls}\nbridge_cafile self.crt\n\
         remote_username press\nremote_password a secret\n\
         topic sensors/+/temp out 1 \"\" site7/\ntopic # in 1 cmd/ site7/cmd/\n\
         topic sync/# both 1\n\
         connection plant\naddress 127.0.0.1:{plant}\nbridge_protocol_version mqttv50\n\
         topic sensors/# in 1\n"
    );
    let site = folder.join(if is_converted { "gateway" } else { "mosquitto" });
    std::fs::create_dir_all(site.join("conf.d")).unwrap();
    shell(&site, "cp -p ../*.crt ../server.key ../passwd .").await;
    for (name, text) in [
        ("site.conf", &*main),
        ("conf.d/a.conf", &bridges),
        ("acl", ACL),
    ] {
        std::fs::write(site.join(name), text).unwrap();
    }
    let _site = if is_converted {
        let import = format!(
            "{:?} import mosquitto site.conf",
            bin("weida-gateway").unwrap()
        );
        let config = shell(&site, &import).await;
        let config = format!("{config}\n[admin]\nbind = \"127.0.0.1:{}\"\n", free_port());
        Gateway::run_in(site, &config).await.process
    } else {
        start(&site, "site.conf", tcp).await
    };
    let python = python();
    let script = script("migration_traffic.py");
    let ports = format!("{tcp} {websocket} {tls} {cloud} {plant}");
    shell(folder, &format!("{python:?} {script:?} ca.crt {ports}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_gateway_treats_the_same_traffic_as_mosquitto() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let users = "
        touch passwd
        mosquitto_passwd -H sha512 -b passwd admin 'a secret'
        for user in viewer press retired; do mosquitto_passwd -b passwd $user 'a secret'; done
        sed -i 's/^retired/#&/' passwd";
    shell(folder, &format!("{TUTORIAL}{users}")).await;
    let (original, converted) = tokio::join!(run_site(folder, false), run_site(folder, true));
    assert_eq!(converted, original);
    assert!(original.contains("wrong-password refused"), "{original}");
    assert!(
        !original.contains("viewer got sensors/secret"),
        "{original}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn command_queued_during_the_switch_over_waits_for_its_device() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let [site, central, admin] = [(); 3].map(|()| free_port());
    let _central = mosquitto::start(folder, central, ANONYMOUS).await;
    let site_conf = format!(
        "persistence true\nallow_anonymous true\nlistener {site} 127.0.0.1\n\
         connection central\naddress 127.0.0.1:{central}\nremote_clientid site7\n\
         topic cmd/# in 1\n"
    );
    std::fs::write(folder.join("site.conf"), site_conf).unwrap();
    // The stopped bridge has left its session at the central broker.
    let queue = format!(
        "mosquitto_sub -h 127.0.0.1 -p {central} -q 1 -c -i site7 -t 'cmd/#' -E
        mosquitto_pub -h 127.0.0.1 -p {central} -q 1 -t cmd/valve -m close"
    );
    shell(folder, &queue).await;

    let program = bin("weida-gateway").unwrap();
    let config = shell(folder, &format!("{program:?} import mosquitto site.conf")).await;
    let config = format!("{config}\n[admin]\nbind = \"127.0.0.1:{admin}\"\n");
    let gateway = Gateway::run(&config).await;
    gateway
        .wait_for_page("/api/v1/routes", "no subscriber", TIMEOUT)
        .await;

    let device = format!("mosquitto_sub -h 127.0.0.1 -p {site} -q 1 -t cmd/valve -C 1");
    assert_eq!(shell(folder, &device).await.trim(), "close");
}
