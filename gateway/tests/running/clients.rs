//! Who is let in, how fast, and who is not any more.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use tokio::time::Instant;
use weida_zmq::{Context, PushSocket, Security, SocketOptions, curve_keypair, z85};

use crate::world::{Gateway, MQTT, Wire, until};

const BALANCER: &str = "proxy_protocol = ['127.0.0.1']";
const BANNED: u8 = 0x8A;
const AMQP: &str = "[[listen]]\nname = 'in'\nprotocol = 'amqp10'\nbind = '127.0.0.1:0'";
const ZMQ: &str =
    "[[listen]]\nname = 'in'\nprotocol = 'zmq'\nbind = 'tcp://127.0.0.1:0'\npattern = 'pull'";

/// A connection that a balancer makes for this address.
fn from(gateway: &Gateway, address: [u8; 4]) -> Wire {
    let mut wire = gateway.dial();
    let head = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c";
    wire.0
        .write_all(&[&head[..], &address, &[127, 0, 0, 1, 4, 0, 7, 91]].concat())
        .unwrap();
    wire
}

#[test]
fn gateway_14_twenty_violations_ban_an_address() {
    let gateway = Gateway::run(&format!("{MQTT}{BALANCER}"));
    for (address, answer) in [([127, 0, 0, 1], 0), ([192, 0, 2, 7], BANNED)] {
        for round in 0..20 {
            let mut rude = from(&gateway, address);
            if round % 2 == 1 {
                assert_eq!(rude.connect("rude"), 0);
            }
            rude.say(0, b"");
            rude.0.read_to_end(&mut Vec::new()).unwrap();
        }
        assert_eq!(from(&gateway, address).connect("sorry"), answer);
    }
    assert_eq!(from(&gateway, [192, 0, 2, 8]).connect("other"), 0);
    assert_eq!(gateway.get("refusals")["items"][0]["cause"], "banned");
}

/// That the ClientID is in no frame toward weida is what scenario 22 shows.
#[test]
fn scenario_21_a_client_id_is_not_taken_by_another_and_flapping_is_an_alarm() {
    let listener = MQTT
        .replace("auth = [", "auth = ['password', ")
        .replace("who = [", "who = ['user:*', ");
    let mut gateway = Gateway::new(&format!(
        "{listener}{BALANCER}\n[[credential]]\nfile = 'users'"
    ));
    gateway.write("word", "sesame sesame");
    let word = std::fs::File::open(gateway.path("word")).unwrap();
    assert!(
        gateway
            .command("passwd --file users set ann")
            .stdin(word)
            .status()
            .unwrap()
            .success()
    );
    gateway.start();
    let mut ann = from(&gateway, [192, 0, 2, 1]);
    assert_eq!(ann.log_in(0xC2, &["hers", "ann", "sesame sesame"]), 0);
    assert!(from(&gateway, [192, 0, 2, 2]).connect("hers") >= 0x80);
    ann.ping();

    let mut rivals = [(); 7].map(|()| from(&gateway, [192, 0, 2, 3]));
    let answers = rivals.each_mut().map(|it| it.connect("flap"));
    assert_eq!(answers, [0, 0, 0, 0, 0, 0, BANNED]);
    rivals[5].ping();
    until(|| gateway.has_alarm("clients_banned", "mqtt"));
    assert_eq!(gateway.logged("ALM001")["alarm"], "clients_banned");
}

#[test]
fn gateway_4_a_session_is_shown_and_ended_by_its_number() {
    let gateway = Gateway::run(MQTT);
    let [mut stays, mut goes] = ["stays", "goes"].map(|id| gateway.client(id));
    let page = format!(
        "sessions/{}",
        gateway.get("sessions?unproved_id=goes")["items"][0]["number"]
    );
    assert_eq!(gateway.get(&page)["unproved_id"], "goes");
    assert_eq!(gateway.ask("DELETE", "sessions/stays")["code"], "not_found");
    assert_eq!(gateway.ask("DELETE", &page)["ended"], 1);
    assert_eq!(goes.hear(0xE0)[0], 0x98);
    stays.ping();
}

#[test]
fn gateway_4_clients_of_every_protocol_are_shown_and_hear_why_they_are_ended() {
    let open = b"AMQP\0\x01\0\0\0\0\0\x11\x02\0\0\0\0\x53\x10\xc0\x04\x01\xa1\x01a".to_vec();
    let mut greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL".to_vec();
    greeting.resize(64, 0);
    greeting.extend(b"\x04\x1a\x05READY\x0bSocket-Type\0\0\0\x04PUSH");
    for (listener, protocol, granted, hello, reason) in [
        (AMQP, "amqp10", "a", open, "amqp:connection:forced"),
        (ZMQ, "zmq", "", greeting, "disconnected by an operator"),
    ] {
        let gateway = Gateway::run(&format!(
            "{listener}\nauth = ['anonymous']\n[[grant]]\nwho = ['anonymous']\nlisten = 'in'\npublish = ['{granted}']"
        ));
        let mut wire = gateway.dial();
        wire.0.write_all(&hello).unwrap();
        let session = || gateway.get("sessions")["items"][0].clone();
        until(|| session()["protocol"] == protocol);
        assert_eq!(
            session()["address"],
            wire.0.local_addr().unwrap().to_string()
        );
        let page = format!("sessions/{}", session()["number"]);
        assert_eq!(gateway.ask("DELETE", &page)["ended"], 1);
        let mut heard = Vec::new();
        wire.0.read_to_end(&mut heard).unwrap();
        assert!(
            String::from_utf8_lossy(&heard).contains(reason),
            "{heard:?}"
        );
        drop(wire);
        until(|| session().is_null());
    }
}

#[test]
fn gateway_4_a_session_tells_whose_it_is_and_what_it_owes() {
    let listener = MQTT.replacen(
        "[[listen]]",
        "[[tenant]]\nname = 't'\n[[listen]]\ntenant = 't'",
        1,
    );
    let gateway = Gateway::run(&listener);
    let mut client = gateway.client("a");
    let session = || gateway.get("sessions")["items"][0].clone();
    until(|| session()["silent_seconds"].as_u64() >= Some(1));
    client.say(0x82, b"\0\x01\0\0\x01#\x01");
    client.hear(0x90);
    client.publish();
    until(|| session()["in_flight"] == 1);
    let now = session();
    assert!(now["silent_seconds"].as_u64() < now["for_seconds"].as_u64());
    assert_eq!(now["tenant"], "t");
}

#[test]
fn gateway_9_a_storm_of_connections_waits_in_the_backlog() {
    for listener in [AMQP, ZMQ] {
        let gateway = Gateway::run(&format!(
            "{listener}\nauth = ['anonymous']\n[limits]\nnew_connections_per_second = 5"
        ));
        let begun = Instant::now();
        // Those of two seconds at once, and one on credit.
        for _ in 0..11 + 3 {
            let mut wire = gateway.dial();
            if listener == AMQP {
                wire.0.write_all(b"AMQP\0\x01\0\0").unwrap();
            }
            wire.0.read_exact(&mut [0; 8]).unwrap();
        }
        assert!(begun.elapsed() >= Duration::from_millis(600), "{listener}");
    }
}

#[test]
fn gateway_9_an_amqp_client_is_refused_while_memory_is_short() {
    let gateway = Gateway::run(&format!(
        "{AMQP}\nauth = ['anonymous']\n[limits]\nmemory_high = '1MiB'"
    ));
    until(|| gateway.has_alarm("memory_high", "process"));
    let status = gateway.get("status");
    assert!(status["memory_pressure"] == 1 && status["memory_bytes"].as_u64() > Some(1 << 20));
    let mut wire = gateway.dial();
    let open = b"AMQP\0\x01\0\0\0\0\0\x11\x02\0\0\0\0\x53\x10\xc0\x04\x01\xa1\x01a";
    wire.0.write_all(open).unwrap();
    let mut heard = Vec::new();
    while !heard.ends_with(b"amqp:resource-limit-exceeded") {
        let mut byte = [0];
        wire.0.read_exact(&mut byte).unwrap();
        heard.extend(byte);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_7_4_a_curve_key_that_left_its_file_is_out_after_a_reload() {
    let mut gateway = Gateway::new(&format!(
        "{ZMQ}
        curve = {{ secret_key_file = 'secret', allowed_keys_file = 'allowed' }}
        [[grant]]
        who = ['curve-key:*']
        publish = ['']"
    ));
    let [(own, server), (secret, client), (_, other)] = [(); 3].map(|()| curve_keypair());
    gateway.write("secret", &z85::encode(own.as_bytes()).unwrap());
    gateway.write("allowed", &z85::encode(&client.0).unwrap());
    gateway.start();
    let mut options = SocketOptions::default();
    options.security = Security::CurveClient { secret, server };
    let push = PushSocket::with_options(&Context::new(), options).unwrap();
    push.connect(format!("tcp://{}", gateway.address()))
        .unwrap();
    until(|| gateway.metric("zmq_peers{") == 1.0);
    assert_eq!(gateway.ask("POST", "reload")["result"], "unchanged");

    gateway.write("allowed", &z85::encode(&other.0).unwrap());
    assert_eq!(gateway.ask("POST", "reload")["result"], "applied");
    until(|| gateway.metric("not_authenticated") > 0.0);
    assert_eq!(gateway.metric("zmq_peers{"), 0.0);
}
