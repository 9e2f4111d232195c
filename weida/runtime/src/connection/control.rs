//! The control connection of a group of local sockets: HELLO, then a watch on
//! the peer. `[wire 20.4]`

use std::io;
use std::time::Duration;

use bytes::Bytes;
use weida_protocol::local::{ChunkDecoder, FIN, Piece, chunk_head};
use weida_protocol::{FrameKind, HeadDecoder, Hello};

use super::link::Gone;
use super::{Connection, head, hello};
use crate::local::unix::{Control, Group, Inbound, Socket, left, write_all};

/// How long what a peer sent before it left may take to be served.
/// `[wire 20.4]`
const FINISH_AFTER_LEFT: Duration = Duration::from_secs(10);
/// Bytes after HELLO that are ignored before the peer is cut off.
const IGNORED_BYTES: usize = 64 << 10;

/// Greets, then follows the peer until the group is over.
pub(super) async fn run(connection: Connection, group: Group) {
    let Some(Control { socket, early }) = group.control() else {
        return group.end(Gone::Local);
    };
    let over = group.closed();
    tokio::select! {
        biased;
        // The socket goes with this task: that is what the peer hears.
        _ = over => {}
        () = serve(&connection, &group, &socket, early) => {}
    }
}

async fn serve(connection: &Connection, group: &Group, socket: &Socket, early: Bytes) {
    let shared = connection.shared();
    let limit = shared.config.limits.hello_timeout();
    let greeted = shared
        .exec
        .timeout(limit, greet(connection, group, socket, early));
    match greeted.await {
        None => return connection.late("timed out waiting for HELLO"),
        Some(Err(Broken::Violation(what))) => return connection.violation(&what),
        Some(Err(Broken::Gone)) => return group.end(Gone::Peer(None)),
        Some(Ok(())) => {}
    }
    if !group.is_server() {
        // The server ended its direction with its HELLO; what tells that it is
        // gone is the end of the socket.
        left(socket).await;
        return group.end(Gone::Peer(None));
    }
    if !read_to_end(socket).await {
        return connection.violation("too much data after HELLO on the control connection");
    }
    group.let_the_last_ones_in().await;
    let finished = async {
        // Behind everything that was admitted.
        let told = group.inbox().send(Inbound::Left);
        if told.await.is_ok() {
            group.closed().await;
        }
    };
    shared.exec.timeout(FINISH_AFTER_LEFT, finished).await;
    group.end(Gone::Peer(None));
}

enum Broken {
    Violation(String),
    Gone,
}

impl From<io::Error> for Broken {
    fn from(_: io::Error) -> Self {
        Self::Gone
    }
}

/// HELLO both ways.
async fn greet(
    connection: &Connection,
    group: &Group,
    socket: &Socket,
    early: Bytes,
) -> Result<(), Broken> {
    let config = &connection.shared().config;
    let ours = head::Frame::encode(FrameKind::Hello, &hello::ours(config, connection.link()));
    let ours = ours.map_err(|_| Broken::Gone)?.into_bytes();
    // The token goes first; the group it names is registered.
    let mut hello = Vec::with_capacity(64);
    if group.is_server() {
        hello.extend_from_slice(group.token().as_bytes());
    }
    hello.extend_from_slice(&chunk_head(
        u32::try_from(ours.len()).map_err(|_| Broken::Gone)?,
    ));
    hello.extend_from_slice(&ours);
    if group.is_server() {
        hello.extend_from_slice(&FIN);
    }
    write_all(socket, &hello).await?;
    if group.is_server() {
        // A client that is gone already has ended both directions.
        drop(socket.shut_down_writing());
    }
    hello::said(connection);
    let theirs = read_hello(socket, early, config.limits.max_header_bytes).await?;
    match Hello::decode(&theirs) {
        Ok(theirs) => hello::received(connection, &theirs),
        Err(error) => return Err(Broken::Violation(error.to_string())),
    }
    Ok(())
}

/// The header of the peer's HELLO; whatever follows it is ignored.
async fn read_hello(socket: &Socket, early: Bytes, max: u64) -> Result<Bytes, Broken> {
    let violation = |what: &dyn ToString| Broken::Violation(what.to_string());
    let mut chunks = ChunkDecoder::new();
    let mut decoder = HeadDecoder::new(max);
    let mut input = early;
    loop {
        match chunks.next(&mut input) {
            Ok(Some(Piece::Payload(mut bytes))) => {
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
            Ok(Some(Piece::Fin | Piece::Reset(_))) => {
                return Err(violation(&"the control connection ended before HELLO"));
            }
            Ok(None) => input = read(socket).await?,
            Err(error) => return Err(violation(&error)),
        }
    }
}

/// Some bytes; the end is an error.
async fn read(socket: &Socket) -> Result<Bytes, Broken> {
    let mut buf = Vec::with_capacity(READ_BYTES);
    loop {
        match socket.try_read(&mut buf) {
            Ok(0) => return Err(Broken::Gone),
            Ok(_) => return Ok(buf.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                socket.readable().await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits for the peer to leave; `false` if it talks on instead.
async fn read_to_end(socket: &Socket) -> bool {
    let mut ignored = 0;
    loop {
        let Ok(bytes) = read(socket).await else {
            return true;
        };
        ignored += bytes.len();
        if ignored > IGNORED_BYTES {
            return false;
        }
    }
}

const READ_BYTES: usize = 512;
