//! Tests of the gateway under systemd: readiness notifications and socket activation.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use rustix::io::{FdFlags, fcntl_setfd, read, retry_on_intr};
use weida_testkit::{Gateway, Signal, TIMEOUT, block_on};

fn start(folder: &Path, environment: &[(&str, String)]) -> Gateway {
    let mut builder = Gateway::builder_in(folder);
    for (key, value) in environment {
        builder = builder.env(key, value);
    }
    block_on(builder.start())
}

fn configure(folder: &Path, more: &str) {
    let text = format!(
        r##"
[gateway]
data_dir = "data"
drain_timeout = "2m"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:0"
{more}
"##
    );
    std::fs::write(folder.join("gateway.toml"), text).unwrap();
}

#[test]
fn lines_have_a_priority_only_in_the_journal() {
    let folder = tempfile::tempdir().unwrap();
    let gateway = Gateway::builder_in(folder.path());
    let stderr_of_run = |is_journal: bool| {
        let log = tempfile::NamedTempFile::new().unwrap();
        let file = log.as_file().metadata().unwrap();
        let inode = if is_journal { file.ino() } else { 0 };
        let mut run = gateway.command("run");
        run.env("JOURNAL_STREAM", format!("{}:{inode}", file.dev()));
        assert!(
            !run.stderr(log.reopen().unwrap())
                .status()
                .unwrap()
                .success()
        );
        std::fs::read_to_string(log).unwrap()
    };
    configure(folder.path(), "no_such_key = 1");
    let invalid = stderr_of_run(true);
    assert!(invalid.lines().count() > 1, "{invalid}");
    assert!(
        invalid.lines().all(|line| line.starts_with("<3>")),
        "{invalid}"
    );

    // This error is logged, because the configuration is valid.
    configure(folder.path(), "");
    std::fs::write(folder.path().join("data"), "not a folder").unwrap();
    let failed = stderr_of_run(true);
    let is_error = |line: &str| line.starts_with("<3>") && line.contains(" ERROR ");
    assert!(failed.lines().any(is_error), "{failed}");
    assert!(!stderr_of_run(false).contains("<3>"));
}

/// The order is READY, WATCHDOG, then RELOADING and READY for each reload whether or not it
/// succeeds, and finally STOPPING.
#[test]
fn service_manager_is_notified_of_reloads() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let next = || {
        let mut bytes = [0; 512];
        // A read with a timeout is interrupted when the process resumes from a suspension.
        let count = retry_on_intr(|| read(&socket, &mut bytes)).unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    };
    // Watchdog notifications can arrive at any time.
    let next_status = || loop {
        let notification = next();
        if notification != "WATCHDOG=1" {
            return notification;
        }
    };
    configure(folder.path(), "");
    let environment = [
        ("NOTIFY_SOCKET", path.display().to_string()),
        ("WATCHDOG_USEC", "30000000".to_owned()),
    ];
    let mut gateway = start(folder.path(), &environment);
    assert!(next_status().starts_with("READY=1\nSTATUS="));
    assert_eq!(next(), "WATCHDOG=1");
    configure(folder.path(), "no_such_key = 1");
    gateway.signal(Signal::Hup);
    assert!(next_status().starts_with("RELOADING=1\nMONOTONIC_USEC="));
    let notification = next_status();
    assert!(
        notification.starts_with("READY=1\n") && notification.contains("rejected"),
        "{notification}"
    );
    configure(folder.path(), "[limits]\nmax_sessions = 77");
    gateway.signal(Signal::Hup);
    assert!(next_status().starts_with("RELOADING=1\n"));
    let notification = next_status();
    assert!(
        notification.starts_with("READY=1\n") && notification.contains("configuration 2"),
        "{notification}"
    );
    gateway.signal(Signal::Term);
    assert!(next_status().starts_with("STOPPING=1\n"));
    assert_eq!(block_on(gateway.wait_for_exit(TIMEOUT)), Some(0));
}

/// A client that connects while no gateway is running is served by the next one.
#[test]
fn inherited_socket_stays_open_across_a_restart() {
    // The children of other tests would inherit the sockets.
    if !weida_testkit::in_own_process() {
        return;
    }
    const CONNECT: &[u8] = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a";
    let folder = tempfile::tempdir().unwrap();
    configure(folder.path(), "");
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    fcntl_setfd(&socket, FdFlags::empty()).unwrap();
    let environment = [
        ("LISTEN_FDS", "1".to_owned()),
        ("LISTEN_FDS_FIRST_FD", socket.as_raw_fd().to_string()),
        ("LISTEN_FDNAMES", "mqtt".to_owned()),
    ];
    for _ in 0..2 {
        let mut client = TcpStream::connect(address).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.write_all(CONNECT).unwrap();
        let mut gateway = start(folder.path(), &environment);
        let mut connack = [0; 4];
        client.read_exact(&mut connack).unwrap();
        assert_eq!(connack, [0x20, 2, 0, 0]);
        drop(client);
        gateway.signal(Signal::Term);
        assert_eq!(block_on(gateway.wait_for_exit(TIMEOUT)), Some(0));
    }
}
