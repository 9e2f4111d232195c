//! The socket calls that differ between Linux and macOS.

#[cfg(target_vendor = "apple")]
pub(super) use self::apple::{READ_CLOSED, SEND_FLAGS, accept, principal, socket};
#[cfg(not(target_vendor = "apple"))]
pub(super) use self::linux::{READ_CLOSED, SEND_FLAGS, accept, principal, socket};

#[cfg(not(target_vendor = "apple"))]
mod linux {
    use std::io;
    use std::os::fd::{BorrowedFd, OwnedFd};

    use nix::sys::socket::{getsockopt, sockopt};
    use rustix::event::PollFlags;
    use rustix::net::{SendFlags, SocketFlags};
    use socket2::{Domain, Socket, Type};
    use weida_core::LocalPrincipal;

    /// The events that show that the peer has closed its write direction.
    pub(crate) const READ_CLOSED: PollFlags = PollFlags::RDHUP.union(PollFlags::HUP);
    pub(crate) const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;

    /// Creates a non-blocking Unix stream socket.
    pub(crate) fn socket() -> io::Result<Socket> {
        Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)
    }

    /// Accepts a non-blocking socket.
    pub(crate) fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        Ok(rustix::net::accept_with(listener, flags)?)
    }

    pub(crate) fn principal(socket: BorrowedFd<'_>) -> io::Result<LocalPrincipal> {
        let cred = getsockopt(&socket, sockopt::PeerCredentials)?;
        Ok(LocalPrincipal {
            uid: cred.uid(),
            gid: cred.gid(),
            // The PID is 0 if the peer is in another PID namespace.
            pid: u32::try_from(cred.pid()).ok().filter(|&pid| pid != 0),
        })
    }
}

#[cfg(target_vendor = "apple")]
mod apple {
    use std::io;
    use std::os::fd::{BorrowedFd, OwnedFd};

    use nix::sys::socket::{getsockopt, sockopt};
    use rustix::event::PollFlags;
    use rustix::net::SendFlags;
    use socket2::{Domain, SockRef, Socket, Type};
    use weida_core::LocalPrincipal;

    /// macOS reports a hangup as soon as the peer closes its write direction.
    pub(crate) const READ_CLOSED: PollFlags = PollFlags::HUP;
    /// Each socket has `SO_NOSIGPIPE` instead of a flag. `socket2` sets it.
    pub(crate) const SEND_FLAGS: SendFlags = SendFlags::empty();

    pub(crate) fn socket() -> io::Result<Socket> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    pub(crate) fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        // The socket inherits `SO_NOSIGPIPE`. Setting it would fail if the peer has already closed.
        let (socket, _) = SockRef::from(&listener).accept_raw()?;
        socket.set_cloexec(true)?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    }

    pub(crate) fn principal(socket: BorrowedFd<'_>) -> io::Result<LocalPrincipal> {
        let cred = getsockopt(&socket, sockopt::LocalPeerCred)?;
        let pid = getsockopt(&socket, sockopt::LocalPeerPid).ok();
        Ok(LocalPrincipal {
            uid: cred.uid(),
            // The first group is the effective one.
            gid: *cred.groups().first().ok_or(io::ErrorKind::InvalidData)?,
            pid: pid.and_then(|pid| u32::try_from(pid).ok()),
        })
    }
}
