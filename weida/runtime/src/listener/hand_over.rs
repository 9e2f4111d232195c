//! Zero-downtime restart: passes a bound socket to a successor process.

use std::io;
use std::sync::Arc;

use weida_core::{Error, Result, codes};

use super::binding::Binding;
use crate::drain::HANDSHAKE_GRACE;
use crate::handoff::{self, Handoff};
use crate::link::varint;
use crate::shared::BindingControl as _;
use crate::socket::ClosableUdpSocket;

impl Binding {
    /// Hands this binding's socket over to a successor process.
    ///
    /// The binding stops accepting immediately. When the call returns, this process no longer uses
    /// the socket, and the successor can serve it with
    /// [`Listener::bind_quic_socket`](crate::Listener::bind_quic_socket). Datagrams that arrive in
    /// between wait in the kernel. The runtime itself keeps running.
    ///
    /// All connections are closed with RESTARTING, but the close packets are stored in the
    /// [`Handoff`] instead of being sent. When the successor calls [`Binding::take_over`], clients
    /// see [`LossCause::PeerRestarting`](crate::LossCause::PeerRestarting) and reconnect
    /// immediately, regardless of `stop_on_peer_closed`. A client that does not receive its close
    /// packet gets a stateless reset and reconnects with its normal backoff.
    ///
    /// Open transfers are lost, so drain first if they matter. Closing the connections takes at
    /// most [`RuntimeConfig::shutdown_timeout`](crate::RuntimeConfig::shutdown_timeout).
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Dropping the future closes the socket, and clients notice
    /// only through their idle timeout.
    ///
    /// # Panics
    ///
    /// Panics on a simulated network, if the binding was closed by [`Binding::close`] or
    /// [`Runtime::shutdown`](crate::Runtime::shutdown), or if the process is out of file
    /// descriptors.
    pub async fn hand_over(self) -> Handoff {
        let binding = self.inner();
        let socket = binding
            .socket
            .os()
            .expect("a simulated network has no socket to hand over");
        let shared = self.shared();
        let exec = &shared.exec;
        let limit = shared.config.shutdown_timeout;
        binding.stop_accepting();
        // New clients wait in the kernel's buffer or retransmit their Initial packet.
        exec.timeout(HANDSHAKE_GRACE.min(limit), binding.handshakes_done())
            .await;

        assert!(socket.pause(), "the binding is closed");
        let guard = HandoffGuard(socket);
        let connections = binding.connections();
        let reason = b"server restarting";
        binding.close_with(varint(codes::RESTARTING), reason);
        let closed = async {
            for connection in &connections {
                // quinn reports the close after it has built the close packet.
                connection.link().closed().await;
            }
        };
        exec.timeout(limit, closed).await;
        guard.release(self.local_addr())
    }

    /// Sends the close packets from a predecessor's [`Handoff`], so that its clients reconnect to
    /// this binding. Returns the number of packets sent.
    ///
    /// `held` is the second value from [`Handoff::into_parts`]. Register all endpoints first:
    /// clients reconnect within one round trip, and unknown paths are rejected. Each packet is sent
    /// once.
    ///
    /// `held` must come from a trusted channel. An attacker who controls it can make this binding
    /// send up to 4096 datagrams of up to 1500 bytes to any unicast address.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`], without sending anything, with kind `InvalidData` if `held` is
    /// malformed or exceeds a limit, or with kind `InvalidInput` if it belongs to another address
    /// or the network is simulated. Errors from sending are passed through.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the remaining packets unsent.
    pub async fn take_over(&self, held: &[u8]) -> Result<usize> {
        let Some(socket) = self.inner().socket.os() else {
            let message = "a simulated network does not support handoff";
            return Err(Error::Io(io::Error::new(
                io::ErrorKind::InvalidInput,
                message,
            )));
        };
        let datagrams = handoff::decode(held, self.local_addr())?;
        for datagram in &datagrams {
            socket.send(datagram).await?;
        }
        self.inner().mark_taken_over();
        Ok(datagrams.len())
    }
}

/// Guard for a socket that is being handed over. Closes the socket unless it is released.
struct HandoffGuard<'a>(&'a Arc<ClosableUdpSocket>);

impl HandoffGuard<'_> {
    fn release(self, local_addr: std::net::SocketAddr) -> Handoff {
        let released = self
            .0
            .release()
            .expect("only this guard releases the socket");
        let (socket, closes) = released.expect("failed to duplicate the socket descriptor");
        Handoff::new(socket, local_addr, closes)
    }
}

impl Drop for HandoffGuard<'_> {
    fn drop(&mut self) {
        drop(self.0.release());
    }
}
