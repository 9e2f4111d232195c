//! Tests of `check --connect` at a hub.

use crate::common::running::{BlockingGateway, MQTT, wait_until};

const HUB: &str = "
[[listener]]
name = 'sites'
protocol = 'weida'
bind = '127.0.0.1:0'
[[acl]]
listener = 'sites'
principals = ['peer:*']
publish = ['/up', '/missing']
subscribe = ['/down']
[[route]]
name = 'up'
from.weida = '/up'
to.listener = 'mqtt'
[[route]]
name = 'down'
from = { listener = 'mqtt', topic = 'down' }
to = { weida = '/down', pattern = 'queue' }
";

#[test]
fn check_verifies_key_and_admission_without_disturbing_the_site() {
    let hub = BlockingGateway::run(&format!("{HUB}{MQTT}"));
    let key = &*hub.started().fingerprint;
    let status = hub.get("status");
    let mut listeners = status["listeners"].as_array().unwrap().iter();
    let address = &listeners.find(|entry| entry["name"] == "sites").unwrap()["address"];
    let url = format!("weida://{key}@{}", address.as_str().unwrap());
    let mut site = BlockingGateway::new(&format!(
        "{MQTT}[[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 'up' }}
        to.weida = '{url}/up'
        [[route]]\nname = 'down'\nto.listener = 'mqtt'
        from = {{ weida = '{url}/down', pattern = 'queue' }}"
    ));
    let check = |site: &BlockingGateway, code, expected: &str| {
        let output = site.command("check --connect").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && text.contains(expected),
            "{text}"
        );
    };
    check(&site, 0, "not tried: access to /up");
    assert!(!site.path("data/identity.key").exists());

    site.start();
    let consumers = || hub.get("queues")["items"][0]["consumers"].clone();
    wait_until(|| consumers() == 1);
    check(&site, 0, "lets this gateway subscribe to /down");
    let other_key = format!("sha256:{}", "ab".repeat(32));
    for (good, bad, expected) in [
        ("/up'", "/other'", "does not let this gateway publish"),
        ("/up'", "/missing'", "has no route"),
        ("'queue'", "'subscribe'", "another pattern"),
        (key, &*other_key, "cannot connect"),
    ] {
        site.edit(good, bad);
        check(&site, 6, expected);
        site.edit(bad, good);
    }
    assert_eq!(consumers(), 1);
    assert!(site.log().iter().all(|line| line["code"] != "DST003"));
}
