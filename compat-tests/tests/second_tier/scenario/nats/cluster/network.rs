//! Network namespaces that stand in for machines, and partitions between them.
//!
//! The test runs in a namespace of its own, which holds the bridges. It therefore changes nothing
//! on the machine, and the kernel removes everything when the processes have ended.

use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::process::Command;

use weida_testkit::{Process, ProcessBuilder, Ready, TIMEOUT};

/// Names a file that the test creates once it runs in its namespace.
const MARKER_VARIABLE: &str = "WEIDA_TEST_NAMESPACE";

/// Returns `true` if the test `name` runs in its own network namespace. Otherwise, runs it in one
/// and returns `false`, and the caller should return immediately.
pub(super) fn in_own_network(name: &str) -> bool {
    if let Some(marker) = std::env::var_os(MARKER_VARIABLE) {
        std::fs::write(marker, "").unwrap();
        run(None, "ip link set lo up");
        run(None, "ip address add 10.200.0.0/16 dev lo");
        return true;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        if !rustix::process::geteuid().is_root() {
            command.arg("--map-root-user");
        }
        command.arg("--net");
        command
    };
    let trial = unshare().arg("true").output();
    assert!(
        trial.as_ref().is_ok_and(|output| output.status.success()),
        "cannot create a network namespace: run this test as root with CAP_SYS_ADMIN, or allow \
         unprivileged user namespaces ({trial:?})"
    );
    let folder = tempfile::tempdir().unwrap();
    let marker = folder.path().join("started");
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let status = unshare()
        .arg(std::env::current_exe().unwrap())
        .args([name, "--exact", "--nocapture"])
        .env(MARKER_VARIABLE, &marker)
        .env("TMPDIR", folder.path())
        .env("PATH", path)
        .status();
    assert!(status.unwrap().success(), "see the output above");
    assert!(marker.exists(), "there is no test {name}");
    false
}

/// Returns the source address of a client, so that the limits per address apply as in production.
pub(super) fn client_address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 200, (index / 250) as u8, (index % 250) as u8 + 1)
}

/// Runs a command line in the namespace of the process `pid`, or else in that of the test.
fn run(pid: Option<u32>, line: &str) {
    let prefix = pid.map(|pid| format!("nsenter --target {pid} --net "));
    let line = prefix.unwrap_or_default() + line;
    let mut words = line.split_whitespace();
    let output = Command::new(words.next().unwrap()).args(words).output();
    assert!(
        output.as_ref().is_ok_and(|output| output.status.success()),
        "`{line}` failed; compat-tests/install installs iproute2 and nftables ({output:?})"
    );
}

/// A machine on the network `10.0.SUBNET.0/24`.
pub(super) struct Host {
    pub(super) address: Ipv4Addr,
    /// Keeps the host's namespace alive. It is `None` for the test's own namespace.
    holder: Option<Process>,
}

impl Host {
    /// Creates the network, and returns the test's own place in it.
    pub(super) fn bridge(subnet: u8) -> Self {
        let address = Ipv4Addr::new(10, 0, subnet, 1);
        let name = format!("bridge{subnet}");
        // A bridge without an address of its own changes it whenever a port is added.
        let hardware = format!("02:00:00:00:00:{subnet:02x}");
        run(
            None,
            &format!("ip link add name {name} address {hardware} up type bridge"),
        );
        run(None, &format!("ip address add {address}/24 dev {name}"));
        let holder = None;
        Self { address, holder }
    }

    /// Adds a machine to the network of [`bridge`](Self::bridge).
    pub(super) async fn new(subnet: u8, number: u8) -> Self {
        let holder = Process::builder("unshare")
            .args(["--net", "sh", "-c", "echo ready; exec cat"])
            .ready(Ready::Line("ready".to_owned()))
            .ready_within(TIMEOUT);
        let holder = holder.spawn().await.unwrap();
        let pid = holder.pid();
        let address = Ipv4Addr::new(10, 0, subnet, number);
        let port = format!("port{subnet}-{number}");
        run(
            None,
            &format!("ip link add name {port} type veth peer name eth0 netns {pid}"),
        );
        run(
            None,
            &format!("ip link set {port} master bridge{subnet} up"),
        );
        run(Some(pid), &format!("ip address add {address}/24 dev eth0"));
        run(Some(pid), "ip link set eth0 up");
        run(Some(pid), "ip link set lo up");
        let holder = Some(holder);
        Self { address, holder }
    }

    /// Returns a builder that runs `program` on this host and appends its output to `log`.
    pub(super) fn command(
        &self,
        program: impl AsRef<OsStr>,
        log: impl AsRef<OsStr>,
    ) -> ProcessBuilder {
        let pid = self.pid().unwrap_or_else(std::process::id);
        Process::builder("nsenter")
            .args(["--target", &pid.to_string(), "--net"])
            .args(["sh", "-c", r#"exec "$@" >>"$0" 2>&1"#])
            .arg(log)
            .arg(program)
    }

    fn pid(&self) -> Option<u32> {
        self.holder.as_ref().map(Process::pid)
    }
}

/// Silently drops all packets between one host and several others, until it is dropped.
pub(super) struct Partition {
    table: String,
    namespaces: Vec<Option<u32>>,
}

impl Partition {
    pub(super) fn new<'a>(victim: &Host, others: impl Iterator<Item = &'a Host>) -> Self {
        let table = format!("cut{}", victim.address.to_bits());
        let mut namespaces = vec![victim.pid()];
        // The receiver drops the packets, because a filter at the sender would make `send` fail.
        let block = |at: &Host, from: &Host| {
            let hook = "type filter hook input priority 0";
            let rule = format!("ip saddr {} drop", from.address);
            let chain = format!("chain input {{ {hook} ; {rule} ; }}");
            run(at.pid(), &format!("nft table ip {table} {{ {chain} ; }}"));
        };
        for other in others {
            block(victim, other);
            block(other, victim);
            namespaces.push(other.pid());
        }
        Self { table, namespaces }
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        for pid in &self.namespaces {
            run(*pid, &format!("nft delete table ip {}", self.table));
        }
    }
}
