//! The Unix socket transport. The kernel authenticates the peer.
//!
//! ```text
//!           control ── HELLO both ways, then stays open ──┐
//! client ── transfer ── one stream and its reply ─────────┼── group ── server
//!           reverse ── parked, for one stream back ───────┘
//! ```
//!
//! Each socket carries one stream, and the sockets of one client form a *group*, which acts as a
//! connection. A socket joins a group by sending a *preface* with the token that the server issued.
//! Its kernel credentials must match too, so the token alone grants nothing. The server cannot
//! connect to the client, so the client keeps spare ("parked") sockets open for it. See
//! `docs/internals/wire-protocol.md#local-transports`.

mod acceptor;
mod connect;
mod dial;
mod group;
mod platform;
mod preface;
mod socket;
mod socket_file;

pub(crate) use self::dial::dial;
pub(crate) use self::group::recv::UnixRecv;
pub(crate) use self::group::send::UnixSend;
pub(crate) use acceptor::UnixAcceptor;
pub(crate) use connect::{ControlSocket, write_all};
pub(crate) use group::{FlushRequest, GroupEvent, GroupRole, GroupTable, SocketGroup};
pub(crate) use preface::{FIRST_READ_BYTES, try_read_preface, wait_for_preface};
pub(crate) use socket::{LazyUnixSocket, wait_for_hangup};
pub(crate) use socket_file::{BACKLOG, SocketFile};
