//! Tests of starts after the world has changed, and of defaults that depend on the machine.

use std::net::TcpListener;

use weida_testkit::TestCa;

use crate::running::harness::{BlockingGateway, MQTT, wait_until};

const TLS: &str = "[[listener]]\nname = 'secure'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\n\
                   auth = ['anonymous']\nmqtt.group = 'secure'\n\
                   tls = { cert_file = 'tls.crt', key_file = 'tls.key' }\n";
const SERVER_UNAVAILABLE: u8 = 0x88;

fn write_certificate(gateway: &BlockingGateway, is_expired: bool) {
    let ca = TestCa::new().unwrap();
    let certificate = if is_expired {
        ca.expired_server("localhost").unwrap()
    } else {
        ca.server(&["localhost"]).unwrap()
    };
    gateway.write("tls.crt", &certificate.cert_pem);
    gateway.write("tls.key", &certificate.key_pem);
}

fn exit_code(gateway: &BlockingGateway, arguments: &str) -> Option<i32> {
    gateway.command(arguments).output().unwrap().status.code()
}

#[test]
fn expired_certificate_is_an_alarm_but_never_replaces_a_valid_one() {
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{TLS}"));
    write_certificate(&gateway, false);
    gateway.start();
    write_certificate(&gateway, true);
    assert_ne!(exit_code(&gateway, "reload"), Some(0));
    assert_eq!(gateway.wait_for_log("LIF022")["finding"], "E027");

    gateway.stop();
    gateway.start();
    wait_until(|| gateway.has_alarm("certificate_ends", "secure"));
    gateway.client("a").ping();
}

#[test]
fn missing_key_stops_only_a_new_configuration() {
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{TLS}"));
    write_certificate(&gateway, false);
    gateway.start();
    gateway.stop();
    std::fs::remove_file(gateway.path("tls.key")).unwrap();
    gateway.start();
    let has_alarm = || gateway.has_alarm("unavailable", "listener.secure.tls.key_file");
    wait_until(has_alarm);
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
    std::fs::rename(gateway.path("users"), gateway.path("away")).unwrap();

    gateway.start();
    let log_in = || gateway.dial().log_in(0xC2, &["a", "ann", "secret"]);
    assert_eq!(log_in(), SERVER_UNAVAILABLE);
    std::fs::rename(gateway.path("away"), gateway.path("users")).unwrap();
    gateway.wait_for_log("LIF023");
    assert_eq!(log_in(), 0);
}

#[test]
fn listener_whose_address_is_taken_opens_once_it_is_free() {
    let port = weida_testkit::free_port();
    let address = format!("127.0.0.1:{port}");
    let web = format!(
        "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '{address}'\nauth = ['anonymous']\n"
    );
    let mut gateway = BlockingGateway::run(&format!("{MQTT}{web}"));
    gateway.stop();
    let squatter = TcpListener::bind(&address).unwrap();
    gateway.start();
    wait_until(|| gateway.has_alarm("component_down", "web"));
    gateway.client("a").ping();
    drop(squatter);
    wait_until(|| !gateway.has_alarm("component_down", "web"));
    std::net::TcpStream::connect(&address).unwrap();
}

#[test]
fn damaged_key_or_id_is_never_replaced() {
    let mut gateway = BlockingGateway::run(MQTT);
    gateway.stop();
    for file in ["data/gateway.id", "data/identity.key"] {
        gateway.write(file, "damaged");
        assert!(matches!(exit_code(&gateway, "run"), Some(1 | 5)), "{file}");
        assert_eq!(std::fs::read(gateway.path(file)).unwrap(), b"damaged");
    }
}

#[test]
fn variable_in_an_address_is_refused_with_the_supported_way() {
    let broker = "[[broker]]\nname = 'my-plant'\nurl = 'mqtt://${HOST}'";
    let route = "[[route]]\nname = 'up'\nfrom = { listener = 'mqtt', topic = 't' }\n\
                 to.weida = 'weida://${HUB}/up'";
    for (table, variable) in [
        (broker, "WEIDA_GATEWAY__BROKER__MY_PLANT__URL"),
        (route, "WEIDA_GATEWAY__ROUTE__UP__TO__WEIDA"),
    ] {
        let gateway = BlockingGateway::new(&format!("{MQTT}{table}"));
        let output = gateway.command("check").output().unwrap();
        assert_eq!(output.status.code(), Some(3));
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(variable), "{text}");
    }
}
