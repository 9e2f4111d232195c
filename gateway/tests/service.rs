//! The gateway under a service manager: what it says, and the sockets it is given. [gateway 7.4, 7.5, 15]

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};

const PATIENCE: Duration = Duration::from_secs(30);

/// A process that does not outlive its test.
struct Gateway(Child);

impl Gateway {
    fn run(folder: &Path, environment: &[(&str, String)]) -> Self {
        let command = Command::new(env!("CARGO_BIN_EXE_weida-gateway"))
            .args(["-c", "gateway.toml", "run"])
            .current_dir(folder)
            .envs(environment.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Self(command.unwrap())
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.0.id().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _: std::io::Result<()> = self.0.kill();
        let _: std::io::Result<_> = self.0.wait();
    }
}

fn configure(folder: &Path, more: &str) {
    let text = format!(
        r##"
[gateway]
data_dir = "data"
drain_timeout = "4s"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:0"
{more}
"##
    );
    std::fs::write(folder.join("gateway.toml"), text).unwrap();
}

/// Ready, reloading with the time and ready again whatever came of it, alive, stopping: in this order.
#[test]
fn gateway_7_4_a_service_manager_hears_of_reloads() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let hears = UnixDatagram::bind(&path).unwrap();
    hears.set_read_timeout(Some(PATIENCE)).unwrap();
    let next = || {
        let mut bytes = [0; 512];
        let count = hears.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    };
    // The watchdog is fed all the time.
    let other = || loop {
        let said = next();
        if said != "WATCHDOG=1" {
            return said;
        }
    };
    configure(folder.path(), "");
    let environment = [
        ("NOTIFY_SOCKET", path.display().to_string()),
        ("WATCHDOG_USEC", "30000000".to_owned()),
    ];
    let mut gateway = Gateway::run(folder.path(), &environment);
    assert!(other().starts_with("READY=1\nSTATUS="));
    assert_eq!(next(), "WATCHDOG=1");
    configure(folder.path(), "no_such_key = 1");
    gateway.signal(Signal::HUP);
    assert!(other().starts_with("RELOADING=1\nMONOTONIC_USEC="));
    let said = other();
    assert!(
        said.starts_with("READY=1\n") && said.contains("rejected"),
        "{said}"
    );
    configure(folder.path(), "[limits]\nmax_sessions = 77");
    gateway.signal(Signal::HUP);
    assert!(other().starts_with("RELOADING=1\n"));
    let said = other();
    assert!(
        said.starts_with("READY=1\n") && said.contains("configuration 2"),
        "{said}"
    );
    gateway.signal(Signal::TERM);
    assert!(other().starts_with("STOPPING=1\n"));
    assert_eq!(gateway.0.wait().unwrap().code(), Some(0));
}

/// Who connects while the gateway is away is served by the next one: the socket was open all the time.
#[test]
fn gateway_7_5_an_inherited_socket_is_open_over_a_restart() {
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
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.write_all(CONNECT).unwrap();
        let mut gateway = Gateway::run(folder.path(), &environment);
        let mut connack = [0; 4];
        client.read_exact(&mut connack).unwrap();
        assert_eq!(connack, [0x20, 2, 0, 0]);
        drop(client);
        gateway.signal(Signal::TERM);
        assert_eq!(gateway.0.wait().unwrap().code(), Some(0));
    }
}
