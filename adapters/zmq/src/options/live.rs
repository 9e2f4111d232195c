//! Options that can be changed on an open socket.

use std::time::Duration;

use super::SocketOptions;

/// An option and its new value, for a socket's `set_option` method.
///
/// High-water marks apply immediately, including to queued messages. Other options apply from the
/// next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LiveOption {
    /// [`SocketOptions::send_hwm`].
    SendHwm(usize),
    /// [`SocketOptions::recv_hwm`].
    RecvHwm(usize),
    /// [`SocketOptions::send_timeout`].
    SendTimeout(Option<Duration>),
    /// [`SocketOptions::recv_timeout`].
    RecvTimeout(Option<Duration>),
    /// [`SocketOptions::linger`].
    Linger(Duration),
    /// [`SocketOptions::router_mandatory`].
    RouterMandatory(bool),
    /// [`SocketOptions::xpub_verbose`].
    XPubVerbose(bool),
    /// [`SocketOptions::xpub_verboser`].
    XPubVerboser(bool),
    /// [`SocketOptions::xpub_nodrop`].
    XPubNodrop(bool),
}

impl LiveOption {
    pub(crate) const fn apply(self, options: &mut SocketOptions) {
        match self {
            Self::SendHwm(messages) => options.send_hwm = messages,
            Self::RecvHwm(messages) => options.recv_hwm = messages,
            Self::SendTimeout(limit) => options.send_timeout = limit,
            Self::RecvTimeout(limit) => options.recv_timeout = limit,
            Self::Linger(linger) => options.linger = linger,
            Self::RouterMandatory(enabled) => options.router_mandatory = enabled,
            Self::XPubVerbose(enabled) => options.xpub_verbose = enabled,
            Self::XPubVerboser(enabled) => options.xpub_verboser = enabled,
            Self::XPubNodrop(enabled) => options.xpub_nodrop = enabled,
        }
    }
}
