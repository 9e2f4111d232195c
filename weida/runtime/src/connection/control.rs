//! The control socket of a Unix socket peer. A peer is a group of sockets: one per stream, plus the
//! control socket, which carries HELLO and then detects when the peer disconnects. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use weida_protocol::local::{ChunkDecoder, ChunkEvent, FIN, chunk_head};
use weida_protocol::{FrameKind, HeadDecoder, Hello};

use super::head::EncodedHead;
use super::{Connection, hello};
use crate::link::CloseCause;
use crate::link::unix::{
    ControlSocket, GroupEvent, LazyUnixSocket, SocketGroup, wait_for_hangup, write_all,
};

/// Time allowed for finishing the streams of a peer that has disconnected.
const DISCONNECT_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of bytes that are ignored after HELLO. If the peer sends more, the connection is
/// closed.
const MAX_IGNORED_BYTES: usize = 64 << 10;

/// Exchanges HELLO, then monitors the peer until the group is closed.
pub(crate) async fn run(connection: Connection, group: SocketGroup) {
    let Some(ControlSocket { socket, read_ahead }) = group.take_control() else {
        return group.close(CloseCause::Local);
    };
    let closed = group.closed();
    tokio::select! {
        biased;
        // Returning closes the socket, which signals the close to the peer.
        _ = closed => {}
        () = serve(&connection, &group, &socket, read_ahead) => {}
    }
}

async fn serve(
    connection: &Connection,
    group: &SocketGroup,
    socket: &LazyUnixSocket,
    read_ahead: Bytes,
) {
    let shared = connection.shared();
    let limit = shared.config.limits.hello_timeout();
    let exchanged = shared
        .exec
        .timeout(limit, exchange_hello(connection, group, socket, read_ahead));
    match exchanged.await {
        None => return connection.close_timed_out("timed out waiting for HELLO"),
        Some(Err(ControlError::Violation(reason))) => {
            return connection.close_for_violation(&reason);
        }
        Some(Err(ControlError::Disconnected)) => return group.close(CloseCause::Peer(None)),
        Some(Ok(())) => {}
    }
    if !group.is_server() {
        // The server finished its direction after HELLO, so only a hangup shows that it
        // disconnected.
        wait_for_hangup(socket).await;
        return group.close(CloseCause::Peer(None));
    }
    if !read_to_end(socket).await {
        return connection
            .close_for_violation("too much data after HELLO on the control connection");
    }
    group.flush_backlog().await;
    let finished = async {
        // Queued behind all streams that were already admitted.
        let sent = group.inbox().send(GroupEvent::Disconnected);
        if sent.await.is_ok() {
            group.closed().await;
        }
    };
    shared.exec.timeout(DISCONNECT_GRACE, finished).await;
    group.close(CloseCause::Peer(None));
}

enum ControlError {
    Violation(String),
    Disconnected,
}

impl From<io::Error> for ControlError {
    fn from(_: io::Error) -> Self {
        Self::Disconnected
    }
}

/// Sends the local HELLO and reads the peer's.
async fn exchange_hello(
    connection: &Connection,
    group: &SocketGroup,
    socket: &LazyUnixSocket,
    read_ahead: Bytes,
) -> Result<(), ControlError> {
    let config = &connection.shared().config;
    let local_hello = EncodedHead::encode(
        FrameKind::Hello,
        &hello::local_hello(config, connection.link()),
    );
    let local_hello = local_hello
        .map_err(|_| ControlError::Disconnected)?
        .into_bytes();
    // The server sends the group token first. The group is already registered under it.
    let mut hello = Vec::with_capacity(64);
    if group.is_server() {
        hello.extend_from_slice(group.token().as_bytes());
    }
    hello.extend_from_slice(&chunk_head(
        u32::try_from(local_hello.len()).map_err(|_| ControlError::Disconnected)?,
    ));
    hello.extend_from_slice(&local_hello);
    if group.is_server() {
        hello.extend_from_slice(&FIN);
    }
    write_all(socket, &hello).await?;
    if group.is_server() {
        // This fails only if the client has already disconnected.
        drop(socket.shut_down_writing());
    }
    hello::on_sent(connection);
    let peer_hello = read_hello(socket, read_ahead, config.limits.max_header_bytes).await?;
    match Hello::decode(&peer_hello) {
        Ok(peer_hello) => hello::on_received(connection, &peer_hello),
        Err(error) => return Err(ControlError::Violation(error.to_string())),
    }
    Ok(())
}

/// Reads the header of the peer's HELLO and ignores any bytes after it.
async fn read_hello(
    socket: &LazyUnixSocket,
    read_ahead: Bytes,
    max: u64,
) -> Result<Bytes, ControlError> {
    let violation = |reason: &dyn ToString| ControlError::Violation(reason.to_string());
    let mut chunks = ChunkDecoder::new();
    let mut decoder = HeadDecoder::new(max);
    let mut input = read_ahead;
    loop {
        match chunks.next(&mut input) {
            Ok(Some(ChunkEvent::Payload(mut bytes))) => {
                let head = decoder
                    .feed(&mut bytes)
                    .map_err(|error| violation(&error))?;
                match head {
                    None => {}
                    Some(head) if head.kind == FrameKind::Hello => return Ok(head.header),
                    Some(_) => {
                        return Err(violation(
                            &"the control connection did not start with HELLO",
                        ));
                    }
                }
            }
            Ok(Some(_)) => {
                return Err(violation(&"the control connection ended before HELLO"));
            }
            Ok(None) => input = read(socket).await?,
            Err(error) => return Err(violation(&error)),
        }
    }
}

/// Reads the next available bytes. End of stream is an error.
async fn read(socket: &LazyUnixSocket) -> Result<Bytes, ControlError> {
    let mut buf = Vec::with_capacity(READ_BYTES);
    loop {
        match socket.try_read(&mut buf) {
            Ok(0) => return Err(ControlError::Disconnected),
            Ok(_) => return Ok(buf.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                socket.readable().await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits for the peer to disconnect. Returns `false` if it sends too much data instead.
async fn read_to_end(socket: &LazyUnixSocket) -> bool {
    let mut ignored = 0;
    loop {
        let Ok(bytes) = read(socket).await else {
            return true;
        };
        ignored += bytes.len();
        if ignored > MAX_IGNORED_BYTES {
            return false;
        }
    }
}

const READ_BYTES: usize = 512;
