//! Tests of a gateway that starts without a file or an address, and retries every few seconds.

use std::fs::{self, Permissions};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;

use weida_testkit::free_port;

use crate::common::running::{BlockingGateway, MQTT, wait_until};
use crate::common::unattended::{TLS, exit_code, write_certificate};

const WEIDA: &str = "[[listener]]\nname = 'peers'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n";
const SERVER_UNAVAILABLE: u8 = 0x88;

#[test]
fn missing_key_stops_only_a_new_or_edited_listener() {
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{TLS}"));
    write_certificate(&gateway, false);
    gateway.start();
    gateway.stop();
    fs::remove_file(gateway.path("tls.key")).unwrap();
    gateway.edit("subscribe = [\"#\"]", "subscribe = [\"a\"]");
    gateway.start();
    let has_alarm = || gateway.has_alarm("unavailable", "listener.secure.tls.key_file");
    wait_until(has_alarm);
    gateway.reload_with("subscribe = [\"a\"]", "subscribe = [\"b\"]");
    assert!(has_alarm());
    gateway.client("a").ping();
    write_certificate(&gateway, false);
    wait_until(|| !has_alarm());

    gateway.stop();
    gateway.edit("tls.key", "typo.key");
    assert_eq!(exit_code(&gateway, "run"), Some(3));
}

#[test]
fn missing_password_file_admits_nobody_until_it_is_back() {
    let listener = MQTT.replace("auth = [\"anonymous\"]", "auth = ['password']");
    let listener = listener.replace("anonymous", "user:ann");
    let mut gateway = BlockingGateway::new(&format!("{listener}[[credential]]\nfile = 'users'"));
    let mut users = weida_login::passwd::PasswordFile::default();
    let scheme = weida_login::passwd::HashScheme::Scram;
    users.set("ann", "secret", scheme).unwrap();
    users.save(&gateway.path("users")).unwrap();
    gateway.start();
    gateway.stop();
    fs::rename(gateway.path("users"), gateway.path("away")).unwrap();

    gateway.start();
    let log_in = || gateway.dial().log_in(0xC2, &["a", "ann", "secret"]);
    assert_eq!(log_in(), SERVER_UNAVAILABLE);
    fs::rename(gateway.path("away"), gateway.path("users")).unwrap();
    gateway.wait_for_log("LIF023");
    assert_eq!(log_in(), 0);
}

#[test]
fn listener_whose_address_is_taken_opens_once_it_is_free() {
    for (protocol, keys) in [
        ("http", "auth = ['anonymous']"),
        ("amqp10", "auth = ['anonymous']"),
        ("mqtt", "auth = ['anonymous']\nmqtt.group = 'late'"),
        ("weida", ""),
    ] {
        let address = format!("127.0.0.1:{}", free_port());
        let late = format!(
            "[[listener]]\nname = 'late'\nprotocol = '{protocol}'\nbind = '{address}'\n{keys}"
        );
        let mut gateway = BlockingGateway::run(&format!("{MQTT}{WEIDA}{late}"));
        gateway.stop();
        let squatters = (
            TcpListener::bind(&address).unwrap(),
            UdpSocket::bind(&address).unwrap(),
        );
        gateway.start();
        wait_until(|| gateway.has_alarm("component_down", "late"));
        gateway.client("a").ping();
        assert!(!gateway.started().weida.ends_with(":0"), "{protocol}");
        drop(squatters);
        wait_until(|| !gateway.has_alarm("component_down", "late"));
        wait_until(|| TcpStream::connect(&address).is_ok());

        gateway.stop();
        let _tcp = TcpListener::bind(&address).unwrap();
        let _udp = UdpSocket::bind(&address).unwrap();
        gateway.edit("name = 'late'", "name = 'new'");
        assert_eq!(exit_code(&gateway, "run"), Some(1), "{protocol}");
    }
}

#[test]
fn admin_api_whose_address_is_taken_opens_once_it_is_free() {
    let address = format!("127.0.0.1:{}", free_port());
    let mut gateway = BlockingGateway::new(MQTT);
    let bind = format!("admin.bind = '{address}'");
    gateway.edit("admin.bind = '127.0.0.1:0'", &bind);
    gateway.start();
    gateway.stop();
    let squatter = TcpListener::bind(&address).unwrap();
    gateway.start();
    wait_until(|| gateway.has_alarm("component_down", "admin.bind"));
    gateway.client("a").ping();
    drop(squatter);
    wait_until(|| !gateway.has_alarm("component_down", "admin.bind"));
    let base = &gateway.started().admin;
    weida_testkit::block_on(weida_testkit::http_get(base, "/livez"));
}

#[test]
fn unusable_key_is_never_replaced_and_stops_only_weida() {
    // The second key is on a disk of its own, which is not mounted.
    for (keys, file, content) in [
        ("", "data/identity.key", Some("damaged")),
        ("[identity]\nkey_file = 'own.key'\n", "own.key", None),
    ] {
        let mut gateway = BlockingGateway::run(&format!("{keys}{MQTT}{WEIDA}"));
        let fingerprint = gateway.started().fingerprint.clone();
        gateway.stop();
        let id = fs::read(gateway.path("data/gateway.id")).unwrap();
        fs::rename(gateway.path(file), gateway.path("away")).unwrap();
        if let Some(content) = content {
            gateway.write(file, content);
        }
        gateway.start();
        let lacks_key = || gateway.has_alarm("unavailable", "identity.key_file");
        let lacks_weida = || gateway.has_alarm("component_down", "weida");
        wait_until(|| lacks_key() && lacks_weida());
        gateway.client("a").ping();
        let found = fs::read_to_string(gateway.path(file)).ok();
        assert_eq!(found.as_deref(), content);

        fs::rename(gateway.path("away"), gateway.path(file)).unwrap();
        wait_until(|| !lacks_key() && !lacks_weida());
        assert_eq!(gateway.get("identity")["fingerprints"][0], fingerprint);
        assert_eq!(fs::read(gateway.path("data/gateway.id")).unwrap(), id);
    }
}

#[test]
fn broker_is_not_contacted_until_its_secret_is_back() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let address = server.local_addr().unwrap();
    let tables = format!(
        "[[broker]]\nname = 'hook'\nurl = 'http://{address}'\ntoken_file = 'token'\n\
         [[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 't' }}\n\
         to = {{ broker = 'hook', path = '/' }}\noverflow = 'spill'\n"
    );
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{tables}"));
    gateway.write("token", "the-real-token");
    gateway.start();
    gateway.stop();
    while server.accept().is_ok() {}
    fs::remove_file(gateway.path("token")).unwrap();

    gateway.start();
    let mut client = gateway.client("a");
    client.publish();
    client.receive(0x40);
    assert_eq!(gateway.get("brokers/hook")["state"], "broken");
    assert!(server.accept().is_err());

    gateway.write("token", "the-real-token");
    let mut streams: Vec<TcpStream> = Vec::new();
    wait_until(|| {
        streams.extend(server.accept().map(|(stream, _)| stream));
        streams.iter().any(|stream| {
            let mut head = [0; 1024];
            stream.set_nonblocking(true).unwrap();
            let length = stream.peek(&mut head).unwrap_or(0);
            String::from_utf8_lossy(&head[..length]).contains("Bearer the-real-token")
        })
    });
}

#[test]
fn each_lost_file_or_variable_is_an_alarm() {
    const CURVE_KEY: &str = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";
    // `package app; message Reading { int32 id = 1; }`
    const DESCRIPTORS: &str = "\x0a\x27\x0a\x01a\x12\x03app\x22\x15\x0a\x07Reading\x12\x0a\x0a\
                               \x02id\x18\x01\x20\x01\x28\x05b\x06proto3";
    const TABLES: &str = "\
        [[listener]]\nname = 'quotes'\nprotocol = 'zmq'\nbind = 'tcp://127.0.0.1:0'\n\
        pattern = 'pull'\n\
        curve = { secret_key_file = 'curve.key', allowed_keys_file = 'curve.allowed' }\n\
        [[broker]]\nname = 'far'\nurl = 'mqtt://127.0.0.1:1'\nusername = 'u'\n\
        password_env = 'FAR_PASSWORD'\n\
        [[route]]\nname = 'up'\nfrom = { listener = 'mqtt', topic = 't' }\nto.broker = 'far'\n\
        protobuf = { descriptor_file = 'app.desc', read = 'app.Reading' }\n\
        when = 'protobuf.id > 0'\n\
        [telemetry.audit]\nfile = '../logs/audit.log'\n";
    let files = [
        (
            "curve.key",
            CURVE_KEY,
            "listener.quotes.curve.secret_key_file",
        ),
        (
            "curve.allowed",
            CURVE_KEY,
            "listener.quotes.curve.allowed_keys_file",
        ),
        ("app.desc", DESCRIPTORS, "route.up.protobuf.descriptor_file"),
    ];
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{TLS}{TABLES}"));
    write_certificate(&gateway, false);
    fs::create_dir(gateway.path("logs")).unwrap();
    for (file, content, _) in files {
        gateway.write(file, content);
    }
    gateway.start_as(|builder| builder.env("FAR_PASSWORD", "secret"));
    gateway.stop();
    fs::remove_dir_all(gateway.path("logs")).unwrap();
    gateway.write("logs", "not a folder");
    // A renewal has left the key readable for all users.
    fs::set_permissions(gateway.path("tls.key"), Permissions::from_mode(0o644)).unwrap();
    for (file, ..) in files {
        fs::remove_file(gateway.path(file)).unwrap();
    }

    gateway.start();
    gateway.client("a").ping();
    let has_alarm = |key: &str| gateway.has_alarm("unavailable", key);
    for key in [
        "broker.far.password_env",
        "listener.secure.tls.key_file",
        "telemetry.audit",
    ] {
        wait_until(|| has_alarm(key));
    }
    for (file, content, key) in files {
        assert!(has_alarm(key), "{key}");
        gateway.write(file, content);
    }
    wait_until(|| !files.iter().any(|(_, _, key)| has_alarm(key)));
}

#[test]
fn broken_certificate_does_not_keep_an_old_password_valid() {
    let listener = MQTT.replace("auth = [\"anonymous\"]", "auth = ['password']");
    let listener = listener.replace("anonymous", "user:ann");
    let mut gateway = BlockingGateway::new(&format!(
        "{listener}{TLS}[[credential]]\nfile = 'users'\n\
         [[broker]]\nname = 'hook'\nurl = 'http://127.0.0.1:1'\ntoken_file = 'token'"
    ));
    let path = gateway.path("users");
    let set_password = |password| {
        let mut users = weida_login::passwd::PasswordFile::default();
        let scheme = weida_login::passwd::HashScheme::Scram;
        users.set("ann", password, scheme).unwrap();
        users.save(&path).unwrap();
    };
    set_password("old");
    write_certificate(&gateway, false);
    gateway.write("token", "t");
    gateway.start();
    gateway.stop();
    // A gateway that lacks a file checks all of them after seconds instead of a minute.
    fs::remove_file(gateway.path("token")).unwrap();
    gateway.start();

    gateway.write("tls.key", "");
    set_password("new");
    gateway.wait_for_log("LIF023");
    gateway.wait_for_log("LIF022");
    let is_accepted = |password| gateway.dial().log_in(0xC2, &["a", "ann", password]) == 0;
    assert_eq!(["old", "new"].map(is_accepted), [false, true]);
}
