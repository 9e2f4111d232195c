//! A restart without a gap: giving a bound socket away, and taking it on.
//! `[weida DR-10]`, `[wire 22]`

use std::io;
use std::sync::Arc;

use weida_core::{Error, Result, codes};

use super::Bound as _;
use super::binding::Binding;
use crate::connection::halves;
use crate::drain::COMING_IN;
use crate::handoff::{self, Handoff};
use crate::socket::Socket;

impl Binding {
    /// Hands this binding's socket over to a successor, which tells the clients
    /// to redial once it serves.
    ///
    /// From the call on nothing new is let in; when it returns, this process
    /// neither reads nor sends on the socket, and the successor may serve it
    /// with [`Listener::bind_quic_socket`](crate::Listener::bind_quic_socket).
    /// What arrives in between waits in the kernel. This runtime may live on.
    ///
    /// Every connection is closed with RESTARTING, but the close packets are
    /// held in the [`Handoff`] and not sent: clients learn of the restart when
    /// the successor calls [`Binding::take_over`]. They see
    /// [`LossCause::PeerRestarting`](crate::LossCause::PeerRestarting) and redial
    /// at once, whatever their `stop_on_peer_closed` says. If it never does, or
    /// a close is lost, the successor's answer to their next packet ends the
    /// connection and they redial on their normal schedule.
    ///
    /// Open transfers are lost with their connections, as at any close: drain
    /// first what matters. The wait for closes is bounded by
    /// [`RuntimeConfig::shutdown_timeout`](crate::RuntimeConfig::shutdown_timeout).
    ///
    /// # Cancel safety
    ///
    /// Not safe: dropping the future closes the socket, and clients notice by
    /// their idle timeout.
    ///
    /// # Panics
    ///
    /// On a simulated network, which has no socket to hand over; on a binding
    /// closed by [`Binding::close`] or [`Runtime::shutdown`](crate::Runtime::shutdown);
    /// and when the system has no descriptor left.
    pub async fn hand_over(self) -> Handoff {
        let binding = self.inner();
        let socket = binding
            .socket()
            .os()
            .expect("a simulated network has no socket to hand over");
        let shared = self.shared();
        let (exec, limit) = (&shared.exec, shared.config.shutdown_timeout);
        binding.stop_accepting();
        // What has not been let in yet waits in the kernel, or sends its Initial
        // again.
        exec.timeout(COMING_IN.min(limit), binding.came_in()).await;

        assert!(socket.hold(), "the binding is closed");
        let held = Held(socket);
        let connections = binding.connections();
        let reason = b"server restarting";
        binding.close_with(halves::varint(codes::RESTARTING), reason);
        let closed = async {
            for connection in &connections {
                // A connection says that it is gone after its close is built.
                connection.link().closed().await;
            }
        };
        exec.timeout(limit, closed).await;
        held.release(self.local_addr())
    }

    /// Sends the close packets a predecessor held in its [`Handoff`], so that
    /// its clients redial into this binding. Returns how many were sent.
    ///
    /// `held` is the second half of [`Handoff::into_parts`]. Call this after the
    /// endpoints the clients use are registered: they redial within one round
    /// trip, and a path that is not registered yet refuses them. Each datagram
    /// is sent once. `[weida DR-10]`
    ///
    /// The bytes must come over a channel as trusted as the one that carried the
    /// socket: whoever can write them makes this binding send up to 4096
    /// datagrams of at most 1500 bytes from its port to addresses they choose,
    /// except multicast, broadcast, the unspecified address and port 0.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] of kind `InvalidData` for bytes that are not a hand-over or
    /// break a bound, and of kind `InvalidInput` for one of a socket bound to
    /// another address, or on a simulated network; nothing is sent then. The
    /// system's error when it refuses to send.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the rest unsent.
    pub async fn take_over(&self, held: &[u8]) -> Result<usize> {
        let Some(socket) = self.inner().socket().os() else {
            let what = "a simulated network does not support handoff";
            return Err(Error::Io(io::Error::new(io::ErrorKind::InvalidInput, what)));
        };
        let datagrams = handoff::decode(held, self.local_addr())?;
        for datagram in &datagrams {
            socket.send(datagram).await?;
        }
        self.inner().took_over();
        Ok(datagrams.len())
    }
}

/// A held socket, closed if nobody takes it.
struct Held<'a>(&'a Arc<Socket>);

impl Held<'_> {
    fn release(self, local_addr: std::net::SocketAddr) -> Handoff {
        let released = self
            .0
            .release()
            .expect("only this guard releases the socket");
        let (socket, closes) = released.expect("failed to duplicate the socket descriptor");
        Handoff::new(socket, local_addr, closes)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        drop(self.0.release());
    }
}
