//! Tests of client admission: bans, rate limits, session management and key revocation.

use std::cell::OnceCell;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use data_encoding::BASE64;
use tokio::time::Instant;
use weida_zmq::{Context, PushSocket, Security, SocketOptions, curve_keypair, z85};

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

const TRUSTED_PROXY: &str = "proxy_protocol = ['127.0.0.1']";
const ONE_PER_ADDRESS: &str = "[limits]\nmax_connections_per_ip = 1";
const BANNED: u8 = 0x8A;
const AMQP: &str = "[[listener]]\nname = 'in'\nprotocol = 'amqp10'\nbind = '127.0.0.1:0'";
const ZMQ: &str =
    "[[listener]]\nname = 'in'\nprotocol = 'zmq'\nbind = 'tcp://127.0.0.1:0'\npattern = 'pull'";
const AMQP_OPEN: &[u8] = b"AMQP\0\x01\0\0\0\0\0\x11\x02\0\0\0\0\x53\x10\xc0\x04\x01\xa1\x01a";

/// Returns the handshake of an anonymous PUSH socket.
fn zmq_hello() -> Vec<u8> {
    let mut hello = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL".to_vec();
    hello.resize(64, 0);
    hello.extend(b"\x04\x1a\x05READY\x0bSocket-Type\0\0\0\x04PUSH");
    hello
}

/// Opens a connection with a PROXY protocol header for this client address.
fn dial_from(gateway: &BlockingGateway, address: [u8; 4]) -> MqttStream {
    let mut stream = gateway.dial();
    let proxy_header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c";
    stream
        .0
        .write_all(&[&proxy_header[..], &address, &[127, 0, 0, 1, 4, 0, 7, 91]].concat())
        .unwrap();
    stream
}

/// Returns the table of a listener named `in`.
fn listener(protocol: &str) -> String {
    match protocol {
        "zmq" => ZMQ.to_owned(),
        _ => AMQP.replace("amqp10", protocol),
    }
}

/// Returns a client's handshake with the user name `a` and a password of one letter.
fn login_with(protocol: &str, password: u8) -> Vec<u8> {
    let mut login = match protocol {
        "amqp10" => b"AMQP\x03\x01\0\0\0\0\0\x1b\x02\x01\0\0\0\x53\x41\xc0\x0e\x02\
                      \xa3\x05PLAIN\xa0\x04\0a\0"
            .to_vec(),
        "http" => {
            let basic = BASE64.encode(&[b'a', b':', password]);
            return format!("POST /a HTTP/1.1\r\nhost: a\r\nauthorization: Basic {basic}\r\n\r\n")
                .into_bytes();
        }
        "mqtt" => b"\x10\x13\0\x04MQTT\x04\xc2\0\0\0\x01c\0\x01a\0\x01".to_vec(),
        _ => {
            let mut hello = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01PLAIN".to_vec();
            hello.resize(64, 0);
            hello.extend(b"\x04\x0a\x05HELLO\x01a\x01");
            hello
        }
    };
    login.push(password);
    login
}

#[test]
fn login_in_progress_is_not_evicted_for_the_next_client() {
    for protocol in ["amqp10", "http", "mqtt", "zmq"] {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        let listener = listener(protocol);
        let gateway = BlockingGateway::run(&format!(
            "{listener}\nauth = ['http']\nhandshake_timeout = '60s'\n[limits]\nmax_handshakes = 1\n\
             [[credential]]\nhttp.url = 'http://{}/'\nhttp.timeout = '60s'",
            server.local_addr().unwrap()
        ));
        let log_in = || {
            let mut client = gateway.dial();
            client.0.write_all(&login_with(protocol, b'b')).unwrap();
            client
        };
        let next_request = || {
            let request = OnceCell::new();
            wait_until(|| {
                server
                    .accept()
                    .is_ok_and(|(stream, _)| request.set(stream).is_ok())
            });
            request
        };
        let first = log_in();
        let request = next_request();
        let _second = log_in();
        assert!(gateway.get("refusals")["items"][0].is_null(), "{protocol}");
        assert!(server.accept().is_err(), "{protocol}: the second must wait");

        // The first client is still there to be refused, and then makes room.
        drop(request);
        wait_until(|| gateway.get("refusals")["items"][0]["claimed_user"] == "a");
        drop(first);
        next_request();
    }
}

#[test]
fn every_listener_counts_a_refused_login_under_the_same_cause() {
    let protocols = ["amqp10", "http", "mqtt", "zmq"];
    let mut config = "[[credential]]\nfile = 'users'\n".to_owned();
    for protocol in protocols {
        config += &listener(protocol).replace("'in'", &format!("'{protocol}'"));
        config += "\nauth = ['password']\n";
    }
    let mut gateway = BlockingGateway::new(&config);
    gateway.write("users", "");
    gateway.start();
    let status = gateway.get("status");
    let expect = |protocol: &str, password: u8, cause: &str| {
        let series = format!(
            r#"listener_refused_total{{listener="{protocol}",op="connect",cause="{cause}"}}"#
        );
        let before = gateway.metric(&series);
        let mut listeners = status["listeners"].as_array().unwrap().iter();
        let listener = listeners.find(|listener| listener["name"] == protocol);
        let mut client =
            TcpStream::connect(listener.unwrap()["address"].as_str().unwrap()).unwrap();
        client.write_all(&login_with(protocol, password)).unwrap();
        wait_until(|| gateway.metric(&series) == before + 1.0);
    };

    // The listeners share the count of wrong passwords, and the fifth starts the lockout.
    for (protocol, password) in protocols.iter().cycle().zip(*b"bcdef") {
        expect(protocol, password, "not_authenticated");
    }
    for protocol in protocols {
        expect(protocol, b'g', "rate_limited");
        wait_until(|| gateway.has_alarm("clients_banned", protocol));
    }
    assert!(gateway.get("bans")["items"][0].is_null());

    let mut ban = gateway.command("bans add address:127.0.0.1");
    assert!(ban.output().unwrap().status.success());
    for protocol in protocols {
        expect(protocol, b'h', "banned");
    }
}

#[test]
fn refusals_at_a_limit_do_not_hide_failed_logins_from_the_log() {
    let mut gateway = configure_with_ann(&format!("{TRUSTED_PROXY}\n{ONE_PER_ADDRESS}"));
    gateway.start();
    let mut within_the_limit = dial_from(&gateway, [192, 0, 2, 1]);
    assert_eq!(within_the_limit.connect("first"), 0);
    let knock = |times| {
        for _ in 0..times {
            assert_ne!(dial_from(&gateway, [192, 0, 2, 1]).connect("again"), 0);
        }
    };
    // This uses up the burst that the log allows for one call site.
    knock(150);
    let _guessers = [2, 3, 4].map(|host| {
        let mut client = dial_from(&gateway, [192, 0, 2, host]);
        client.0.write_all(&login_with("mqtt", b'b')).unwrap();
        client
    });
    wait_until(|| {
        knock(10);
        let log = gateway.log();
        let failed_logins = log
            .iter()
            .filter(|line| line["cause"] == "not_authenticated");
        failed_logins.count() == 3
    });
}

#[test]
fn mqtt_client_that_leaves_at_a_limit_is_counted_once() {
    let gateway = BlockingGateway::run(&format!("{MQTT}{TRUSTED_PROXY}\n{ONE_PER_ADDRESS}"));
    let mut within_the_limit = dial_from(&gateway, [192, 0, 2, 1]);
    assert_eq!(within_the_limit.connect("first"), 0);
    let mut second = dial_from(&gateway, [192, 0, 2, 1]);
    second.0.write_all(&login_with("mqtt", b'b')[..5]).unwrap();
    second.0.shutdown(Shutdown::Write).unwrap();
    second.0.read_to_end(&mut Vec::new()).unwrap();
    let refused = r#"listener_refused_total{listener="mqtt",op="connect""#;
    assert_eq!(gateway.metric(refused), 1.0);
    assert_eq!(gateway.metric(&format!(r#"{refused},cause="limit""#)), 1.0);
}

#[test]
fn every_listener_takes_the_client_address_from_the_proxy_header() {
    for protocol in ["amqp10", "http", "mqtt"] {
        let mut gateway = BlockingGateway::new(&format!(
            "[[listener]]\nname = 'in'\nprotocol = '{protocol}'\nbind = '127.0.0.1:0'\n\
             auth = ['password']\nproxy_protocol = ['127.0.0.0/8']\n[[credential]]\nfile = 'users'"
        ));
        gateway.write("users", "");
        gateway.start();
        let mut client = dial_from(&gateway, [192, 0, 2, 7]);
        client.0.write_all(&login_with(protocol, b'b')).unwrap();
        wait_until(|| gateway.get("refusals").to_string().contains("192.0.2.7"));
    }
}

#[test]
fn protocol_violations_do_not_lock_an_address_out() {
    let gateway = BlockingGateway::run(&format!("{MQTT}{TRUSTED_PROXY}"));
    for _ in 0..30 {
        let mut violator = dial_from(&gateway, [192, 0, 2, 7]);
        violator.send(0, b"");
        violator.0.read_to_end(&mut Vec::new()).unwrap();
    }
    assert_eq!(dial_from(&gateway, [192, 0, 2, 7]).connect("bystander"), 0);
}

/// Configures a listener with these `keys` for anonymous clients and the user `ann`.
fn configure_with_ann(keys: &str) -> BlockingGateway {
    let listener = MQTT
        .replace("auth = [", "auth = ['password', ")
        .replace("principals = [", "principals = ['user:*', ");
    let gateway =
        BlockingGateway::new(&format!("{listener}{keys}\n[[credential]]\nfile = 'users'"));
    gateway.write("word", "sesame sesame");
    let password = std::fs::File::open(gateway.path("word")).unwrap();
    assert!(
        gateway
            .command("passwd --file users set ann")
            .stdin(password)
            .status()
            .unwrap()
            .success()
    );
    gateway
}

#[test]
fn client_id_takeover_is_denied_and_guessing_raises_an_alarm() {
    let mut gateway = configure_with_ann(TRUSTED_PROXY);
    gateway.start();
    let mut ann = dial_from(&gateway, [192, 0, 2, 1]);
    assert_eq!(ann.log_in(0xC2, &["hers", "ann", "sesame sesame"]), 0);
    assert!(dial_from(&gateway, [192, 0, 2, 2]).connect("hers") >= 0x80);
    ann.ping();

    let guess = |word| dial_from(&gateway, [192, 0, 2, 3]).log_in(0xC2, &["x", "ann", word]);
    let codes = ["a", "b", "c", "d", "e", "f"].map(guess);
    assert_eq!(codes, [0x86, 0x86, 0x86, 0x86, 0x86, BANNED]);
    assert_eq!(gateway.get("refusals")["items"][0]["claimed_user"], "ann");
    wait_until(|| gateway.has_alarm("clients_banned", "mqtt"));
    assert_eq!(gateway.wait_for_log("ALM001")["alarm"], "clients_banned");
}

#[test]
fn stored_session_is_evicted_with_an_alarm_unless_the_password_file_is_unreadable() {
    let mut gateway = configure_with_ann("max_sessions = 1");
    gateway.start();
    let mut ann = gateway.dial();
    // In MQTT 3.1.1, a session without the Clean Session flag is stored.
    ann.send(
        0x10,
        b"\0\x04MQTT\x04\xc0\0\0\0\x01c\0\x03ann\0\x0dsesame sesame",
    );
    assert_eq!(ann.receive(0x20), [0, 0]);
    ann.send(0x82, b"\0\x01\0\x01t\x01");
    ann.receive(0x90);
    drop(ann);
    gateway.stop();

    // Not even root can read a folder as a file.
    std::fs::remove_file(gateway.path("users")).unwrap();
    std::fs::create_dir(gateway.path("users")).unwrap();
    gateway.start();
    assert_ne!(gateway.dial().connect("other"), 0);
    gateway.stop();

    std::fs::remove_dir(gateway.path("users")).unwrap();
    gateway.write("users", "");
    gateway.start();
    let _other = gateway.client("other");
    wait_until(|| gateway.has_alarm("sessions_evicted", "mqtt"));
    let alarms = gateway.get("status")["alarms"].to_string();
    assert!(alarms.contains("user:ann"), "{alarms}");
}

#[test]
fn a_session_is_shown_and_ended_by_its_number() {
    let gateway = BlockingGateway::run(MQTT);
    let [mut kept_client, mut ended_client] = ["stays", "goes"].map(|id| gateway.client(id));
    let page = format!(
        "sessions/{}",
        gateway.get("sessions?unproved_id=goes")["items"][0]["number"]
    );
    assert_eq!(gateway.get(&page)["unproved_id"], "goes");
    assert_eq!(
        gateway.request("DELETE", "sessions/stays")["code"],
        "not_found"
    );
    assert_eq!(gateway.request("DELETE", &page)["ended"], 1);
    assert_eq!(ended_client.receive(0xE0)[0], 0x98);
    kept_client.ping();
}

#[test]
fn clients_of_every_protocol_are_listed_and_disconnected_with_a_reason() {
    let open = AMQP_OPEN.to_vec();
    let greeting = zmq_hello();
    for (listener, protocol, allowed, hello, reason) in [
        (AMQP, "amqp10", "a", open, "amqp:connection:forced"),
        (ZMQ, "zmq", "", greeting, "disconnected by an operator"),
    ] {
        let gateway = BlockingGateway::run(&format!(
            "{listener}\nauth = ['anonymous']\n[[acl]]\nprincipals = ['anonymous']\nlistener = 'in'\n\
             publish = ['{allowed}']"
        ));
        let mut stream = gateway.dial();
        stream.0.write_all(&hello).unwrap();
        let session = || gateway.get("sessions")["items"][0].clone();
        wait_until(|| session()["protocol"] == protocol);
        assert_eq!(
            session()["address"],
            stream.0.local_addr().unwrap().to_string()
        );
        let page = format!("sessions/{}", session()["number"]);
        assert_eq!(gateway.request("DELETE", &page)["ended"], 1);
        let mut received = Vec::new();
        stream.0.read_to_end(&mut received).unwrap();
        assert!(
            String::from_utf8_lossy(&received).contains(reason),
            "{received:?}"
        );
        drop(stream);
        wait_until(|| session().is_null());
    }
}

#[test]
fn session_shows_its_messages_in_flight() {
    let gateway = BlockingGateway::run(MQTT);
    let mut client = gateway.client("a");
    let session = || gateway.get("sessions")["items"][0].clone();
    wait_until(|| session()["silent_seconds"].as_u64() >= Some(1));
    client.send(0x82, b"\0\x01\0\0\x01#\x01");
    client.receive(0x90);
    client.publish();
    wait_until(|| session()["in_flight"] == 1);
    let now = session();
    assert!(now["silent_seconds"].as_u64() < now["for_seconds"].as_u64());
}

#[test]
fn connection_storm_waits_in_the_listen_backlog() {
    for (listener, allowed, hello) in [(AMQP, "a", AMQP_OPEN.to_vec()), (ZMQ, "", zmq_hello())] {
        let gateway = BlockingGateway::run(&format!(
            "{listener}\nauth = ['anonymous']\n[limits]\nnew_connections_per_second = 5\n\
             [[acl]]\nprincipals = ['anonymous']\nlistener = 'in'\npublish = ['{allowed}']"
        ));
        let start = Instant::now();
        // Only connections that get a permission count. The limit allows a burst of two seconds'
        // worth plus one, and the listener may already be waiting for another.
        let mut streams = Vec::new();
        for count in 1..=12 + 3 {
            let mut stream = gateway.dial();
            stream.0.write_all(&hello).unwrap();
            streams.push(stream);
            let sessions = || gateway.get("sessions")["items"].as_array().map(Vec::len);
            wait_until(|| sessions() == Some(count));
        }
        assert!(start.elapsed() >= Duration::from_millis(600), "{listener}");
    }
}

/// Returns the handshake of an anonymous client.
fn hello(protocol: &str) -> Vec<u8> {
    match protocol {
        "amqp10" => AMQP_OPEN.to_vec(),
        "http" => b"POST /a HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n".to_vec(),
        "mqtt" => b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0".to_vec(),
        _ => zmq_hello(),
    }
}

fn wait_for_sessions(gateway: &BlockingGateway, count: usize) {
    wait_until(|| gateway.get("sessions")["items"].as_array().map(Vec::len) == Some(count));
}

fn wait_for_limit(gateway: &BlockingGateway, key: &str) {
    wait_until(|| gateway.get("status")["alarms"].to_string().contains(key));
    assert!(gateway.has_alarm("limit_reached", "in"));
}

#[test]
fn one_address_gets_most_sessions_and_the_alarm_names_each_limit() {
    // An HTTP connection ends after a request that no route takes.
    let http_route = "[[broker]]\nname = 'away'\nurl = 'mqtt://127.0.0.1:1'\n\
                      [[route]]\nname = 'r'\nfrom.listener = 'in'\nto.broker = 'away'\n\
                      overflow = 'spill'";
    for (protocol, route) in [("amqp10", ""), ("http", http_route), ("mqtt", "")] {
        let gateway = BlockingGateway::run(&format!(
            "[[listener]]\nname = 'in'\nprotocol = '{protocol}'\nbind = '127.0.0.1:0'\n\
             auth = ['anonymous']\nmax_sessions = 4\n{TRUSTED_PROXY}\n{route}\n\
             [[acl]]\nprincipals = ['anonymous']\nlistener = 'in'\npublish = ['a']"
        ));
        let connect = |host| {
            let mut stream = dial_from(&gateway, [192, 0, 2, host]);
            stream.0.write_all(&hello(protocol)).unwrap();
            stream
        };
        let _fleet = [1, 1, 1].map(connect);
        wait_for_sessions(&gateway, 3);
        let _above_the_share = dial_from(&gateway, [192, 0, 2, 1]);
        wait_for_limit(&gateway, "`limits.max_connections_per_ip`");
        let _other = connect(2);
        wait_for_sessions(&gateway, 4);
        let _above_the_total = connect(3);
        wait_for_limit(&gateway, "`limits.max_sessions`");
    }
}

#[test]
fn full_zmq_listener_raises_an_alarm() {
    let gateway = BlockingGateway::run(&format!(
        "{ZMQ}\nauth = ['anonymous']\nmax_sessions = 1\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = 'in'\npublish = ['']"
    ));
    let mut first = gateway.dial();
    first.0.write_all(&hello("zmq")).unwrap();
    wait_for_sessions(&gateway, 1);
    let mut second = gateway.dial();
    second.0.write_all(&hello("zmq")).unwrap();
    wait_for_limit(&gateway, "`limits.max_sessions`");
}

#[test]
fn amqp_client_is_rejected_under_memory_pressure() {
    let gateway = BlockingGateway::run(&format!(
        "{AMQP}\nauth = ['anonymous']\n[limits]\nmemory_high = '1MiB'"
    ));
    wait_until(|| gateway.has_alarm("memory_high", "process"));
    let status = gateway.get("status");
    assert!(status["memory_pressure"] == 1 && status["memory_bytes"].as_u64() > Some(1 << 20));
    let mut stream = gateway.dial();
    stream.0.write_all(AMQP_OPEN).unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"amqp:resource-limit-exceeded") {
        let mut byte = [0];
        stream.0.read_exact(&mut byte).unwrap();
        received.extend(byte);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_curve_key_is_rejected_after_a_reload() {
    let mut gateway = BlockingGateway::new(&format!(
        "{ZMQ}
        curve = {{ secret_key_file = 'secret', allowed_keys_file = 'allowed' }}
        [[acl]]
        principals = ['curve-key:*']
        publish = ['']"
    ));
    let [(server_secret, server), (secret, client), (_, other)] = [(); 3].map(|()| curve_keypair());
    gateway.write("secret", &z85::encode(server_secret.as_bytes()).unwrap());
    gateway.write("allowed", &z85::encode(&client.0).unwrap());
    gateway.start();
    let mut options = SocketOptions::default();
    options.security = Security::CurveClient { secret, server };
    let push = PushSocket::with_options(&Context::new(), options).unwrap();
    push.connect(format!("tcp://{}", gateway.address()))
        .unwrap();
    wait_until(|| gateway.metric("zmq_peers{") == 1.0);
    assert_eq!(gateway.request("POST", "reload")["result"], "unchanged");

    gateway.write("allowed", &z85::encode(&other.0).unwrap());
    assert_eq!(gateway.request("POST", "reload")["result"], "applied");
    wait_until(|| gateway.metric("not_authenticated") > 0.0);
    wait_until(|| gateway.metric("zmq_peers{") == 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn curve_listener_follows_its_secret_key_file() {
    let mut gateway = BlockingGateway::new(&format!(
        "{ZMQ}
        curve.secret_key_file = 'secret'
        [[acl]]
        principals = ['curve-key:*']
        publish = ['']"
    ));
    let [old, new, client] = [(); 3].map(|()| curve_keypair());
    gateway.write("secret", &z85::encode(old.0.as_bytes()).unwrap());
    gateway.start();
    let can_connect = |server: &weida_zmq::CurveKey| {
        let peer = BlockingGateway::new(&format!(
            "[[broker]]\nname = 'b'\nurl = 'tcp://{}'\npattern = 'push'
            curve = {{ secret_key_file = 'secret', server_key = '{}' }}",
            gateway.address(),
            z85::encode(&server.0).unwrap()
        ));
        peer.write("secret", &z85::encode(client.0.as_bytes()).unwrap());
        peer.command("check --connect")
            .output()
            .unwrap()
            .status
            .success()
    };
    assert_eq!([&old.1, &new.1].map(can_connect), [true, false]);
    for content in [&*z85::encode(new.0.as_bytes()).unwrap(), "not a key"] {
        gateway.write("secret", content);
        assert_eq!([&old.1, &new.1].map(can_connect), [false, true]);
    }
}
