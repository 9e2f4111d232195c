//! Tests of starts after the world has changed, and of defaults that depend on the machine.

use std::fs;

use crate::common::running::{BlockingGateway, MQTT, wait_until};
use crate::common::unattended::{TLS, exit_code, write_certificate};

#[test]
fn expired_certificate_is_an_alarm_but_never_replaces_a_valid_one() {
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{TLS}"));
    write_certificate(&gateway, false);
    gateway.start();
    write_certificate(&gateway, true);
    assert_ne!(exit_code(&gateway, "reload"), Some(0));
    assert_eq!(gateway.wait_for_log("LIF022")["finding"], "E027");
    let mut early = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    early.not_before = rcgen::date_time_ymd(4000, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    gateway.write("tls.crt", &early.self_signed(&key).unwrap().pem());
    gateway.write("tls.key", &key.serialize_pem());
    assert_ne!(exit_code(&gateway, "reload"), Some(0));
    write_certificate(&gateway, true);

    gateway.stop();
    gateway.start();
    wait_until(|| gateway.has_alarm("certificate_ends", "secure"));
    gateway.client("a").ping();
}

#[test]
fn expired_revocation_list_is_an_alarm_until_it_is_replaced() {
    let keys = "'tls.key', client_ca_file = 'tls.crt', client_crl_file = 'ca.crl'";
    let mut gateway = BlockingGateway::new(&[MQTT, &TLS.replace("'tls.key'", keys)].concat());
    write_certificate(&gateway, false);
    gateway.write("ca.crl", &crate::files::revocation_list(2021));
    gateway.start();
    let is_raised = || {
        gateway.get("status")["alarms"]
            .to_string()
            .contains("revocation list")
    };
    wait_until(is_raised);
    gateway.write("ca.crl", &crate::files::revocation_list(2090));
    assert_eq!(exit_code(&gateway, "reload"), Some(0));
    wait_until(|| !is_raised());
}

/// The ID names every session at a broker.
#[test]
fn damaged_id_stops_the_start_and_is_never_replaced() {
    let mut gateway = BlockingGateway::run(MQTT);
    gateway.stop();
    gateway.write("data/gateway.id", "damaged");
    assert_eq!(exit_code(&gateway, "run"), Some(5));
    let id = fs::read(gateway.path("data/gateway.id")).unwrap();
    assert_eq!(id, b"damaged");
}

#[test]
fn messages_at_qos_0_are_retained_and_spooled_without_a_sync_each() {
    const MESSAGES: u32 = 20;
    const TABLES: &str = "\
        [[listener]]\nname = 'panel'\nprotocol = 'mqtt'\nbind = '127.0.0.1:0'\n\
        auth = ['anonymous']\nmqtt.group = 'panel'\n\
        [[broker]]\nname = 'far'\nurl = 'mqtt://127.0.0.1:1'\n\
        [[route]]\nname = 'up'\nfrom = { listener = 'mqtt', topic = 't' }\nto.broker = 'far'\n\
        overflow = 'spill'\n\
        [[route]]\nname = 'show'\nfrom = { listener = 'mqtt', topic = 't' }\n\
        to = { listener = 'panel', retain = true }\n";
    let gateway = BlockingGateway::run(&format!("{MQTT}{TABLES}"));
    let awaited_syncs = || gateway.metric("weida_gateway_store_sync_seconds_count");
    let before = awaited_syncs();
    let mut client = gateway.client("a");
    for count in 1..=MESSAGES {
        client.send(0x30, b"\0\x01t\0x");
        wait_until(|| gateway.get("routes/up")["spooled_bytes"] == count);
        wait_until(|| gateway.get("routes/show")["delivered"] == count);
    }
    // The start may still have been writing.
    assert!(awaited_syncs() - before < f64::from(MESSAGES / 2));
    let before = awaited_syncs();
    client.publish();
    client.receive(0x40);
    wait_until(|| awaited_syncs() > before);
}
