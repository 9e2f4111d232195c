//! Notifications to the service manager that started the process (`sd_notify`).
//!
//! `sd-notify` provides the messages, the watchdog settings and the clock. Its `notify` function is
//! not used, because it blocks the caller while the manager's queue is full, and because it cannot
//! reach an abstract socket (`NOTIFY_SOCKET=@name`).

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};

use sd_notify::NotifyState;
use tracing::warn;

/// How far each tick extends the start timeout while the gateway is not ready: 30 seconds.
const START_EXTENSION_MICROS: u32 = 30_000_000;

/// The service manager. Without one, all methods do nothing.
#[derive(Debug, Default)]
pub struct ServiceManager {
    socket: Option<UnixDatagram>,
    has_watchdog: bool,
    /// Whether `READY=1` has not been sent yet.
    is_starting: AtomicBool,
}

impl ServiceManager {
    /// Connects to the manager that `NOTIFY_SOCKET` names, if any.
    #[must_use]
    pub fn from_environment() -> Self {
        match std::env::var_os("NOTIFY_SOCKET") {
            Some(name) if !name.is_empty() => {
                Self::new(&name, sd_notify::watchdog_enabled().is_some())
            }
            _ => Self::default(),
        }
    }

    fn new(name: &OsStr, has_watchdog: bool) -> Self {
        let socket = connect(name).inspect_err(|error| {
            warn!(
                code = "LIF030", err = %error, socket = ?name,
                "cannot notify the service manager"
            );
        });
        Self {
            socket: socket.ok(),
            has_watchdog,
            is_starting: AtomicBool::new(true),
        }
    }

    /// Reports the end of startup. The gateway may still be waiting for a required broker.
    pub(super) fn started(&self, is_ready: bool, status: &str) {
        if is_ready {
            self.ready(status);
        } else {
            self.notify(&[NotifyState::Status("started, not ready yet")]);
        }
    }

    /// Reports readiness once, and extends the start timeout until then. Call it on every tick.
    pub(super) fn tick(&self, is_ready: bool, status: impl FnOnce() -> String) {
        match (self.is_starting(), is_ready) {
            (true, true) => self.ready(&status()),
            (true, false) => self.notify(&[NotifyState::ExtendTimeoutUsec(START_EXTENSION_MICROS)]),
            (false, _) => {}
        }
    }

    /// Reports the start of a reload. [`reloaded`](Self::reloaded) must follow.
    pub(super) fn reloading(&self) {
        // systemd does not accept a reload of a service that is still starting.
        if !self.is_starting()
            && let Ok(now) = NotifyState::monotonic_usec_now()
        {
            self.notify(&[NotifyState::Reloading, now]);
        }
    }

    /// Reports the end of a reload, whether or not it was applied.
    pub(super) fn reloaded(&self, status: &str) {
        if self.is_starting() {
            self.notify(&[NotifyState::Status(status)]);
        } else {
            self.ready(status);
        }
    }

    /// Reports the start of the shutdown.
    pub(super) fn stopping(&self) {
        self.notify(&[NotifyState::Stopping, NotifyState::Status("draining")]);
    }

    /// Resets the watchdog, if there is one.
    pub(super) fn ping_watchdog(&self) {
        if self.has_watchdog {
            self.notify(&[NotifyState::Watchdog]);
        }
    }

    fn is_starting(&self) -> bool {
        self.is_starting.load(Ordering::Relaxed)
    }

    fn ready(&self, status: &str) {
        self.is_starting.store(false, Ordering::Relaxed);
        self.notify(&[NotifyState::Ready, NotifyState::Status(status)]);
    }

    /// Sends one message, or drops it if the manager's queue is full.
    fn notify(&self, states: &[NotifyState<'_>]) {
        if let Some(socket) = &self.socket {
            let lines: Vec<_> = states.iter().map(ToString::to_string).collect();
            let _: io::Result<usize> = socket.send(lines.join("\n").as_bytes());
        }
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect_addr(&match name.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    })?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_receives_each_state_and_never_blocks_the_caller() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let receive = || {
            let mut bytes = [0; 256];
            let count = socket.recv(&mut bytes).unwrap();
            String::from_utf8(bytes[..count].to_vec()).unwrap()
        };
        let manager = ServiceManager::new(path.as_os_str(), true);
        let status = || "running".to_owned();
        manager.started(false, "");
        assert_eq!(receive(), "STATUS=started, not ready yet");
        manager.tick(false, status);
        assert_eq!(receive(), "EXTEND_TIMEOUT_USEC=30000000");
        manager.tick(true, status);
        assert_eq!(receive(), "READY=1\nSTATUS=running");
        manager.tick(true, status);
        manager.reloading();
        assert!(receive().starts_with("RELOADING=1\nMONOTONIC_USEC="));
        manager.reloaded("unchanged");
        assert_eq!(receive(), "READY=1\nSTATUS=unchanged");
        manager.ping_watchdog();
        assert_eq!(receive(), "WATCHDOG=1");
        manager.stopping();
        assert_eq!(receive(), "STOPPING=1\nSTATUS=draining");
        for _ in 0..10_000 {
            manager.ping_watchdog();
        }
    }
}
