//! Reads and writes the frames of one stream.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use tokio::io::AsyncWrite;
use tokio::time::timeout;
use tracing::info;
use weida::{IncomingRequest, IncomingTransfer, OutgoingTransfer, RawConnection, TransferMeta};
use weida_engine::BoxFuture;

use super::block::{BlockDecoder, BlockEncoder};
use super::fields::Malformed;
use super::frame::{CHUNK_BYTES, Frame, RefusalCode};

/// The path of all link streams. The path of a route is in a stream's first frame.
pub(crate) const PATH: &str = "/.link";

/// How long the peer may take to receive the last frames of a stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// One side has closed it with this code.
    Closed(RefusalCode),
    /// The stream or its connection was lost, or the peer has violated the format.
    Lost,
}

impl From<Malformed> for StreamEnd {
    fn from(_: Malformed) -> Self {
        info!(
            code = "WEI010",
            "closed a link stream with malformed frames"
        );
        Self::Lost
    }
}

/// Both directions of a stream.
pub(crate) struct LinkStream {
    connection: RawConnection,
    incoming: IncomingTransfer,
    input: BytesMut,
    decoder: BlockDecoder,
    /// The unread frames of the current block.
    block: Bytes,
    /// The size of the blocks so far, without those of the opening.
    pub(super) read: u64,
    pub(super) written: u64,
    /// `None` once a write has failed. The peer's last frames can still be read then.
    outgoing: Option<OutgoingTransfer>,
    output: BytesMut,
    encoder: BlockEncoder,
    lost: Fuse<BoxFuture<'static, ()>>,
}

impl LinkStream {
    /// Opens a stream with these first frames, and waits until the hub has accepted it.
    pub(crate) async fn open(
        connection: &RawConnection,
        frames: &[Frame],
    ) -> Result<Self, StreamEnd> {
        let (mut outgoing, reply) = connection.open_bi(PATH).await.or(Err(StreamEnd::Lost))?;
        outgoing.set_priority(0);
        let mut opening = BytesMut::new();
        for frame in frames {
            let mut block = Vec::new();
            frame.encode(&mut block);
            BlockEncoder::default().encode(&block, false, &mut opening);
        }
        // If the hub has stopped reading, its reply has the reason.
        let _: Result<(), _> = outgoing.write_chunk(opening).await;
        let incoming = reply.recv().await.or(Err(StreamEnd::Lost))?;
        let connection = connection.clone();
        let lost = async move {
            connection.closed().await;
        };
        let mut stream = Self::new(incoming, outgoing, lost.boxed());
        if stream.next_frame().await? != Frame::Accept {
            return Err(Malformed.into());
        }
        stream.read = 0;
        Ok(stream)
    }

    /// Starts to serve a request. Until [`permit`](Self::permit), the peer can send only small
    /// blocks.
    pub(crate) async fn serve(mut request: IncomingRequest) -> Result<Self, StreamEnd> {
        let incoming = request.take_body();
        let lost = request.canceled().boxed();
        let mut outgoing = request
            .reply(TransferMeta::default())
            .await
            .or(Err(StreamEnd::Lost))?;
        // With equal priorities, the routes of a connection take turns.
        outgoing.set_priority(0);
        let mut stream = Self::new(incoming, outgoing, lost);
        stream.decoder.is_restricted = true;
        Ok(stream)
    }

    fn new(
        incoming: IncomingTransfer,
        outgoing: OutgoingTransfer,
        lost: BoxFuture<'static, ()>,
    ) -> Self {
        Self {
            connection: RawConnection::of(&incoming),
            incoming,
            input: BytesMut::new(),
            decoder: BlockDecoder::default(),
            block: Bytes::new(),
            read: 0,
            written: 0,
            outgoing: Some(outgoing),
            output: BytesMut::new(),
            encoder: BlockEncoder::default(),
            lost: lost.fuse(),
        }
    }

    /// Allows the peer to send large and compressed blocks.
    pub(crate) const fn permit(&mut self) {
        self.decoder.is_restricted = false;
    }

    /// Ends the opening.
    pub(crate) fn accept(&mut self) {
        self.send(&Frame::Accept);
        self.read = 0;
        self.written = 0;
    }

    pub(crate) const fn connection(&self) -> &RawConnection {
        &self.connection
    }

    pub(crate) fn remote_address(&self) -> Option<SocketAddr> {
        self.incoming.remote_address()
    }

    /// Returns half of the shortest round trip.
    pub(super) fn latency(&self) -> Duration {
        self.connection
            .stats()
            .map_or(Duration::ZERO, |stats| stats.path.min_rtt / 2)
    }

    pub(super) const fn is_peer_compressing(&self) -> bool {
        self.decoder.has_inflated()
    }

    /// Queues a frame in a block of its own.
    pub(crate) fn send(&mut self, frame: &Frame) {
        let mut block = Vec::new();
        frame.encode(&mut block);
        self.send_block(&block, false);
    }

    pub(super) fn send_block(&mut self, frames: &[u8], may_compress: bool) {
        if frames.is_empty() {
            return;
        }
        let before = self.output.len();
        self.encoder.encode(frames, may_compress, &mut self.output);
        self.written += (self.output.len() - before) as u64;
    }

    /// Passes the queued blocks to the transport.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.output.is_empty()
            && let Some(outgoing) = &mut self.outgoing
        {
            match ready!(Pin::new(outgoing).poll_write(cx, &self.output)) {
                Ok(written) => self.output.advance(written),
                Err(_) => self.outgoing = None,
            }
        }
        // An idle link must not keep the memory of its largest block.
        self.output = BytesMut::new();
        Poll::Ready(())
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, StreamEnd>> {
        loop {
            match ready!(self.poll_any_frame(cx))? {
                Frame::Unknown(_) => {}
                Frame::Close(code) => return Poll::Ready(Err(StreamEnd::Closed(code))),
                frame => return Poll::Ready(Ok(frame)),
            }
        }
    }

    fn poll_any_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, StreamEnd>> {
        // A fast peer must not keep other tasks from running.
        let budget = ready!(tokio::task::coop::poll_proceed(cx));
        while self.block.is_empty() {
            let before = self.input.len();
            if let Some(block) = self.decoder.decode(&mut self.input)? {
                self.read += (before - self.input.len()) as u64;
                self.block = block;
                continue;
            }
            // Even empty buffers keep the allocation of the last block.
            self.block = Bytes::new();
            if self.input.is_empty() {
                self.input = BytesMut::new();
            }
            match ready!(pin!(self.incoming.read_chunk(CHUNK_BYTES)).poll(cx)) {
                Ok(Some(chunk)) => self.input.extend_from_slice(&chunk),
                Ok(None) | Err(_) => return Poll::Ready(Err(StreamEnd::Lost)),
            }
        }
        budget.made_progress();
        Poll::Ready(Ok(Frame::decode(&mut self.block)?))
    }

    /// Returns whether the peer is gone. Unread frames may remain.
    pub(super) fn poll_lost(&mut self, cx: &mut Context<'_>) -> bool {
        self.lost.is_terminated() || self.lost.poll_unpin(cx).is_ready()
    }

    /// Sends what is queued, and then waits for a frame.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next_frame(&mut self) -> Result<Frame, StreamEnd> {
        poll_fn(|cx| {
            ready!(self.poll_flush(cx));
            self.poll_frame(cx)
        })
        .await
    }

    /// Ends the stream, and waits briefly until the peer has received all of it.
    pub(crate) async fn close(mut self, code: RefusalCode) {
        self.send(&Frame::Close(code));
        let closing = async {
            poll_fn(|cx| self.poll_flush(cx)).await;
            self.outgoing.take()?.finish().ok()?.settled().await.ok()
        };
        let _: Result<_, _> = timeout(CLOSE_TIMEOUT, closing).await;
    }
}
