//! What a service manager is told, as systemd's `sd_notify` has it. It is never waited for: a message that it does not take is
//! left out. [gateway 7.1, 7.4, 15]

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tracing::warn;

/// What a start that goes on asks for, again and again.
const MORE: Duration = Duration::from_secs(30);

/// The manager that started the process, if one did.
#[derive(Debug, Default)]
pub struct Manager {
    socket: Option<UnixDatagram>,
    /// It ends a process that is silent for too long.
    watches: bool,
    /// It waits to hear that the process is ready.
    waits: AtomicBool,
}

impl Manager {
    /// As the environment says.
    #[must_use]
    pub fn from_environment() -> Self {
        let for_us =
            std::env::var("WATCHDOG_PID").map_or(true, |pid| pid == std::process::id().to_string());
        let watches = for_us && std::env::var_os("WATCHDOG_USEC").is_some();
        match std::env::var_os("NOTIFY_SOCKET") {
            Some(name) if !name.is_empty() => Self::at(&name, watches),
            _ => Self::default(),
        }
    }

    fn at(name: &OsStr, watches: bool) -> Self {
        let connected = connect(name);
        if let Err(error) = &connected {
            warn!(code = "LIF030", err = %error, socket = ?name, "cannot notify the service manager");
        }
        Self {
            socket: connected.ok(),
            watches,
            waits: AtomicBool::new(true),
        }
    }

    /// The start is over; a broker that is required may be missing still.
    pub(super) fn started(&self, is_ready: bool, status: &str) {
        match is_ready {
            true => self.ready(status),
            false => self.tell("STATUS=started, not ready yet"),
        }
    }

    /// Comes with every round: ready as soon as it is, and until then no start that has failed.
    pub(super) fn look(&self, is_ready: bool, status: impl FnOnce() -> String) {
        if !self.waits.load(Ordering::Relaxed) {
            return;
        }
        match is_ready {
            true => self.ready(&status()),
            false => self.tell(&format!("EXTEND_TIMEOUT_USEC={}", MORE.as_micros())),
        }
    }

    /// Everything is up.
    fn ready(&self, status: &str) {
        self.waits.store(false, Ordering::Relaxed);
        self.tell(&format!("READY=1\nSTATUS={status}"));
    }

    /// A reload is over, however it went.
    pub(super) fn reloaded(&self, status: &str) {
        match self.waits.load(Ordering::Relaxed) {
            true => self.tell(&format!("STATUS={status}")),
            false => self.ready(status),
        }
    }

    /// The configuration is read again; [`reloaded`](Self::reloaded) follows.
    pub(super) fn reloading(&self) {
        if self.waits.load(Ordering::Relaxed) {
            // It knows of no reload of what has not started.
            return;
        }
        let now = clock_gettime(ClockId::Monotonic);
        let micros = now.tv_sec * 1_000_000 + now.tv_nsec / 1000;
        self.tell(&format!("RELOADING=1\nMONOTONIC_USEC={micros}"));
    }

    /// The drain has begun.
    pub(super) fn stopping(&self) {
        self.tell("STOPPING=1\nSTATUS=draining");
    }

    /// The main loop came round.
    pub(super) fn alive(&self) {
        if self.watches {
            self.tell("WATCHDOG=1");
        }
    }

    fn tell(&self, message: &str) {
        if let Some(socket) = &self.socket {
            // The next one may find room again.
            let _: io::Result<usize> = socket.send(message.as_bytes());
        }
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    socket.connect_addr(&address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As `sd_notify(3)` wants it: a reload carries the time of the clock that the manager has too.
    #[test]
    fn gateway_7_4_the_service_manager_hears_how_it_goes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let hears = UnixDatagram::bind(&path).unwrap();
        let heard = || {
            let mut bytes = [0; 256];
            let count = hears.recv(&mut bytes).unwrap();
            String::from_utf8(bytes[..count].to_vec()).unwrap()
        };
        let manager = Manager::at(path.as_os_str(), true);
        // A broker that is required and away: the manager waits, and hears once when it is there.
        let status = || "all well".to_owned();
        manager.started(false, "");
        assert_eq!(heard(), "STATUS=started, not ready yet");
        manager.look(false, status);
        assert_eq!(heard(), "EXTEND_TIMEOUT_USEC=30000000");
        manager.look(true, status);
        assert_eq!(heard(), "READY=1\nSTATUS=all well");
        manager.look(true, status);
        manager.reloaded("as before");
        assert_eq!(heard(), "READY=1\nSTATUS=as before");
        manager.reloading();
        let said = heard();
        let micros = said.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").unwrap();
        assert!(micros.parse::<u64>().unwrap() > 0);
        manager.alive();
        assert_eq!(heard(), "WATCHDOG=1");
        manager.stopping();
        assert_eq!(heard(), "STOPPING=1\nSTATUS=draining");
        // Nobody reads: nobody waits.
        for _ in 0..10_000 {
            manager.alive();
        }
    }
}
