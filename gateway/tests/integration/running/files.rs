//! Tests of routes that write files.
#![cfg(feature = "file")]

use std::fs;
use std::path::Path;

use crate::common::config::{codes, load_with};
use crate::common::running::{BlockingGateway, MQTT, recipe, wait_until};

/// Keeps the store from needing all free space of a small disk.
const SMALL_STORE: &str = "store.max_bytes = '8MiB'\nstore.min_free_disk";

/// Returns a gateway in whose `tables` the folder of the recipe is replaced with `folder`.
fn gateway(tables: &str, folder: &Path) -> BlockingGateway {
    let tables = tables.replace("/var/lib/readings", folder.to_str().unwrap());
    let gateway = BlockingGateway::new(&tables);
    gateway.edit("store.min_free_disk", SMALL_STORE);
    gateway
}

#[test]
fn recipe_writes_json_lines_and_csv() {
    let broker = BlockingGateway::run(MQTT);
    // A value that is retained while the routes subscribe could arrive twice.
    let mut device = broker.client("device");
    device.publish_retained("plant/press/temp", r#"{"value": -2.50}"#);
    let folder = tempfile::tempdir().unwrap();
    let recipe = recipe("Archive messages in files").replace("localhost", &broker.address());
    let mut gateway = gateway(&recipe, folder.path());
    assert!(gateway.stdout_of("check --connect").contains("is writable"));
    gateway.start();
    for route in ["routes/archive", "routes/temperatures"] {
        wait_until(|| gateway.get(route)["delivered"] == 1);
    }

    let entries = fs::read_dir(folder.path()).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.sort_by_key(|path| path.is_file());
    let date = paths[0].file_name().unwrap().to_str().unwrap();
    let line = fs::read_to_string(paths[0].join("press.jsonl")).unwrap();
    assert!(line.starts_with(&format!(r#"{{"time":"{date}T"#)), "{line}");
    assert!(
        line.ends_with("\"payload\":{\"value\": -2.50}}\n"),
        "{line}"
    );
    let rows = fs::read_to_string(&paths[1]).unwrap();
    assert!(rows.starts_with("time,machine,celsius\r\n2"), "{rows}");
    assert!(rows.ends_with("Z,press,-2.5\r\n"), "{rows}");
}

#[test]
fn missing_folder_is_an_outage_and_limits_apply_after_a_reload() {
    let tables = "
        [[broker]]
        name = 'archive'
        url = 'file:///var/lib/readings'
        [[route]]
        name = 'log'
        from = { listener = 'mqtt', topic = '#' }
        to = { broker = 'archive', path = '{topic}.jsonl' }";
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("readings");
    let mut gateway = gateway(&format!("{MQTT}{tables}"), &folder);
    let probe = gateway.command("check --connect").output().unwrap();
    assert!(
        String::from_utf8_lossy(&probe.stderr).contains("Create the folder"),
        "{probe:?}"
    );
    gateway.start();
    let mut client = gateway.client("a");
    // The folder is missing at the start, and then disappears while the route runs.
    for count in 1..=2 {
        client.publish();
        wait_until(|| {
            let route = gateway.get("routes/log");
            route["received"] == count && route["remedy"].to_string().contains("Create the folder")
        });
        fs::create_dir(&folder).unwrap();
        wait_until(|| gateway.get("routes/log")["delivered"] == count);
        client.receive(0x40);
        assert_eq!(
            fs::read_to_string(folder.join("t.jsonl"))
                .unwrap()
                .lines()
                .count(),
            1
        );
        if count == 1 {
            fs::remove_dir_all(&folder).unwrap();
        }
    }

    let file = fs::File::open(folder.join("t.jsonl")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    gateway.reload_with("name = 'archive'", "name = 'archive'\nfile.max_age = '1d'");
    wait_until(|| !folder.join("t.jsonl").exists());
}

#[test]
fn unusable_folders_and_paths_are_reported() {
    let second = "{ name = 'b', url = 'file:///srv/a/' }";
    for (keys, other, to, expected) in [
        ("url = 'file://srv/a'", "", "", "E044"),
        ("url = ['file:///a', 'file:///b']", "", "", "E044"),
        ("url = 'file:///srv/a'", second, "", "E044"),
        ("url = 'file:///srv/a', username = 'u'", "", "", "E045"),
        ("url = 'file:///srv/a'", "", ", path = '/etc/x'", "E036"),
        ("url = 'file:///srv/a'", "", ", path = '../{date}'", "E036"),
        ("url = 'file:///srv/a'", "", ", path = '{week}'", "E036"),
        ("url = 'file:///srv/a'", "", ", columns = {}", "E035"),
    ] {
        let text = format!(
            "broker = [{{ name = 'a', {keys} }}, {other}]
            route = [{{ name = 'r', from.listener = 'mqtt', from.topic = 't', to = {{ broker = 'a'{to} }} }}]
            {MQTT}"
        );
        assert_eq!(codes(load_with(&text, &[])), [expected], "{text}");
    }
}
