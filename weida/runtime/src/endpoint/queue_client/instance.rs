//! The name under which a consumer replaces its own earlier connection to a queue.

use std::os::unix::net::UnixDatagram;

/// A name that no other running consumer has.
pub(super) struct Instance {
    pub(super) name: String,
    /// Reserves a default name until it is dropped or the process ends.
    _reservation: Option<UnixDatagram>,
}

impl Instance {
    /// Uses the `configured` name, or finds one for a consumer that `scope` describes.
    pub(super) fn new(configured: Option<&str>, scope: &str) -> Self {
        let (name, reservation) = match configured {
            Some(name) => (name.to_owned(), None),
            // A random name still recognizes a reconnect.
            None => reserve(scope).map_or_else(
                || (format!("{:016x}", rand::random::<u64>()), None),
                |(name, socket)| (name, Some(socket)),
            ),
        };
        Self {
            name,
            _reservation: reservation,
        }
    }
}

/// Takes the first name of `scope` that no process on this machine holds.
///
/// The kernel frees an abstract socket address when its process ends, however that happens. So a
/// restarted worker gets its predecessor's name unless a lower one is free, and one that is only
/// slow keeps its own.
///
/// Such addresses belong to one network namespace of one boot, so both are part of the name.
#[cfg(target_os = "linux")]
fn reserve(scope: &str) -> Option<(String, UnixDatagram)> {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::SocketAddr;

    use crate::crypto::primitives::digest::{SHA256, digest};

    const MAX_INSTANCES: usize = 1024;

    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    let text = format!("{boot} {} {scope}", namespace.display());
    let digest = digest(&SHA256, text.as_bytes());
    let prefix = data_encoding::HEXLOWER.encode(&digest.as_ref()[..8]);
    (0..MAX_INSTANCES).find_map(|number| {
        let name = format!("{prefix}-{number}");
        let address = SocketAddr::from_abstract_name(format!("weida-consumer-{name}")).ok()?;
        let socket = UnixDatagram::bind_addr(&address).ok()?;
        socket.shutdown(std::net::Shutdown::Both).ok()?;
        Some((name, socket))
    })
}

#[cfg(not(target_os = "linux"))]
fn reserve(_scope: &str) -> Option<(String, UnixDatagram)> {
    None
}
