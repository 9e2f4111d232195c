//! Tests that a gateway does not start without the messages of a data folder that it has used.

use std::ffi::OsStr;
use std::process::Command;

use weida_testkit::{Process, ProcessBuilder, Ready, Signal, TIMEOUT, block_on, free_address};

use crate::common::running::{BlockingGateway, MQTT, MqttStream};

/// A configuration file whose gateway spools what it receives, because its broker is down.
struct Site {
    files: BlockingGateway,
    mqtt: String,
}

impl Site {
    fn new(data_dir: &str) -> Self {
        let mqtt = free_address().to_string();
        let files = BlockingGateway::new(&format!(
            "{}[[broker]]\nname = 'down'\nurl = 'mqtt://{}'
            [[route]]\nname = 'up'\nfrom = {{ listener = 'mqtt', topic = 't' }}
            to = {{ broker = 'down' }}\noverflow = 'spill'",
            MQTT.replace("127.0.0.1:0", &mqtt),
            free_address()
        ));
        files.edit("data_dir = 'data'", data_dir);
        Self { files, mqtt }
    }

    fn command(&self, file: &str, variables: &[(&str, &OsStr)]) -> ProcessBuilder {
        let mut process = Process::builder(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(["-c", file, "run"])
            .current_dir(self.files.path(""));
        for (name, value) in variables {
            process = process.env(name, value);
        }
        process
    }

    fn start(&self, file: &str, variables: &[(&str, &OsStr)]) -> Process {
        let process = self.command(file, variables).ready_within(TIMEOUT);
        block_on(process.ready(Ready::Line("LIF001".to_owned())).spawn()).unwrap()
    }

    fn spool_a_message(&self) {
        let mut client = MqttStream::new(std::net::TcpStream::connect(&self.mqtt).unwrap());
        assert_eq!(client.connect("device"), 0);
        client.publish();
        client.receive(0x40);
    }

    fn copy(&self, from: &str, to: &str) {
        let mut copy = Command::new("cp");
        copy.args(["-Rp", from, to])
            .current_dir(self.files.path(""));
        assert!(copy.status().unwrap().success());
    }

    #[track_caller]
    fn assert_refuses(&self, variables: &[(&str, &OsStr)], earlier: &str, current: &str) {
        let mut process = block_on(self.command("gateway.toml", variables).spawn()).unwrap();
        let status = block_on(process.wait(TIMEOUT)).unwrap();
        let errors = process.stderr().concat();
        assert!(status.is_some_and(|status| !status.success()), "{errors}");
        assert!(
            errors.contains(&format!("/{earlier} has undelivered messages"))
                && errors.contains(&format!("/{current}, which is")),
            "{errors}"
        );
    }
}

fn kill(mut gateway: Process) {
    gateway.signal(Signal::Kill).unwrap();
    block_on(gateway.wait(TIMEOUT)).unwrap().unwrap();
}

#[test]
fn edited_data_dir_is_refused_while_the_earlier_folder_has_messages() {
    const FIRST: &str = "data_dir = 'disk/state'";
    let site = Site::new("data_dir = 'empty'");
    kill(site.start("gateway.toml", &[]));
    site.files.edit("data_dir = 'empty'", FIRST);
    let gateway = site.start("gateway.toml", &[]);
    site.spool_a_message();
    kill(gateway);
    for folder in ["disk/stale", "dusk/state", "disk"] {
        let edited = format!("data_dir = '{folder}'");
        site.files.edit(FIRST, &edited);
        site.assert_refuses(&[], "disk/state", folder);
        site.files.edit(&edited, FIRST);
    }
    assert!(!site.files.path("dusk").exists());

    let variable = ("WEIDA_GATEWAY__GATEWAY__DATA_DIR", "disk/worker".as_ref());
    kill(site.start("gateway.toml", &[variable]));
    site.files.edit(FIRST, "data_dir = 'disk/${WORKER}'");
    kill(site.start("gateway.toml", &[("WORKER", "7".as_ref())]));
    site.files.edit("data_dir = 'disk/${WORKER}'", FIRST);
    let text = std::fs::read_to_string(site.files.path("gateway.toml")).unwrap();
    site.files
        .write("other.toml", &text.replace("disk/state", "disk/other"));
    kill(site.start("other.toml", &[]));

    site.files.stdout_of("store backup backup");
    site.files.edit(FIRST, "data_dir = 'disk/restored'");
    site.files.stdout_of("store restore backup");
    kill(site.start("gateway.toml", &[]));
    site.files.edit("data_dir = 'disk/restored'", FIRST);
    site.assert_refuses(&[], "disk/restored", "disk/state");
    std::fs::rename(
        site.files.path("disk/restored"),
        site.files.path("disk/old"),
    )
    .unwrap();
    kill(site.start("gateway.toml", &[]));
}

#[test]
fn added_data_dir_is_refused_unless_the_default_folder_is_in_use() {
    let site = Site::new("# data_dir");
    let first = site.start("gateway.toml", &[]);
    site.spool_a_message();
    site.files.edit(&site.mqtt, "127.0.0.1:0");
    site.files.edit("# data_dir", "data_dir = 'successor'");
    kill(site.start("gateway.toml", &[]));
    kill(first);
    kill(site.start("gateway.toml", &[]));

    site.files.edit("'successor'", "'added'");
    site.assert_refuses(&[], "data", "added");
    // Release 0.3.0 leaves no record in its folder.
    std::fs::remove_file(site.files.path("data/last-use")).unwrap();
    site.assert_refuses(&[], "data", "added");
}

#[test]
fn state_directory_is_refused_if_it_is_an_older_copy() {
    let site = Site::new("");
    kill(site.start("gateway.toml", &[]));
    site.copy("data", "stale");
    let gateway = site.start("gateway.toml", &[]);
    site.spool_a_message();
    kill(gateway);
    std::fs::create_dir(site.files.path("lib")).unwrap();
    site.copy("data", "lib/fresh");
    let [stale, fresh] = ["stale", "lib/fresh"].map(|name| site.files.path(name));
    site.assert_refuses(&[("STATE_DIRECTORY", stale.as_ref())], "data", "stale");

    // The original keeps its message, while the copy moves on.
    let service = [("STATE_DIRECTORY", fresh.as_ref())];
    for _ in 0..2 {
        let gateway = site.start("gateway.toml", &service);
        site.spool_a_message();
        kill(gateway);
    }
    let by_hand = site.start("gateway.toml", &[]);
    site.spool_a_message();
    kill(by_hand);
    site.assert_refuses(&service, "data", "fresh");
}
