//! Opening a stream to the next live peer, with its head written.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use weida_core::{Error, Result, codes};

use crate::connection::{Connection, InUse, SendFail, SendHalf, whole_transfer};
use crate::cursor::Ordered;
use crate::exec::poll_once;
use crate::sequence::{self, Unstarted};
use crate::slot::Dialler;
use crate::transfer::{IncomingTransfer, OutgoingTransfer, ReplyStream, TransferMeta};

/// Opens a one-way stream on the next live peer and writes its head.
pub(crate) async fn open_uni(dialler: &Dialler, meta: &TransferMeta) -> Result<OutgoingTransfer> {
    let mut chooser = dialler.chooser();
    loop {
        let (connection, slot) = chooser.next().await?;
        connection.check_capability(meta)?;
        connection.make_way_for_reports(meta).await;
        let ordered = Ordered::followed(&connection, meta)?;
        let head = slot.head(meta, &ordered)?;
        match sequence::start(&connection, slot.path(), head, None).await {
            Ok(stream) => {
                return Ok(OutgoingTransfer::new(
                    stream, connection, meta.trace, ordered,
                ));
            }
            // Lost before anything was written: another peer, or the redial.
            Err(Unstarted::Lost) => chooser.lost(&connection, &slot).await?,
            Err(Unstarted::Error(error)) => return Err(error),
        }
    }
}

/// Opens an exchange on the next live peer and writes its head.
pub(crate) async fn open_bi(
    dialler: &Dialler,
    meta: &TransferMeta,
) -> Result<(OutgoingTransfer, ReplyStream)> {
    let mut chooser = dialler.chooser();
    loop {
        let (connection, slot) = chooser.next().await?;
        connection.check_capability(meta)?;
        connection.make_way_for_reports(meta).await;
        let ordered = Ordered::followed(&connection, meta)?;
        let head = slot.head(meta, &ordered)?;
        connection.check_header(head.header_bytes())?;
        let Ok((mut stream, recv)) = connection.open_bi().await else {
            chooser.lost(&connection, &slot).await?;
            continue;
        };
        let reply = ReplyStream::new(recv, connection.clone());
        let written = stream.write_chunks(&mut [head.into_bytes()]).await;
        written.map_err(|fail| connection.send_error(fail))?;
        let request = OutgoingTransfer::new(stream, connection, meta.trace, ordered);
        return Ok((request, reply));
    }
}

/// Sends `body` as a whole request to the next live peer and waits for the reply.
pub(crate) async fn request(
    dialler: &Dialler,
    meta: &TransferMeta,
    body: &[u8],
) -> Result<IncomingTransfer> {
    let mut chooser = dialler.chooser();
    loop {
        let (connection, slot) = chooser.next().await?;
        connection.check_capability(meta)?;
        // Nobody is left who could read a report.
        let head = slot.head(meta, &Ordered::unread(&connection, meta))?;
        connection.check_header(head.header_bytes())?;
        match ask(&connection, whole_transfer(head.as_bytes(), body)).await {
            Ok(asked) => return asked.reply().await,
            Err(Unstarted::Lost) => chooser.lost(&connection, &slot).await?,
            Err(Unstarted::Error(error)) => return Err(error),
        }
    }
}

/// A request that was sent, or answered before it was.
pub(crate) enum Asked {
    Sent(ReplyStream),
    /// The reply was waited for already while the request was written.
    Awaited(Pin<Box<dyn Future<Output = Result<IncomingTransfer>> + Send>>),
    Answered(IncomingTransfer),
}

impl Asked {
    /// Waits for the reply.
    pub(crate) async fn reply(self) -> Result<IncomingTransfer> {
        match self {
            Self::Sent(reply) => reply.recv().await,
            Self::Awaited(reply) => reply.await,
            Self::Answered(reply) => Ok(reply),
        }
    }
}

/// Opens an exchange on `connection` and writes `chunks`, a whole request.
///
/// A replier may answer before it has read everything. Whoever waits for the end
/// of a request first reads no reply, and with both larger than the windows
/// neither would ever end. So the reply is waited for at the same time, and what
/// is left of the request is written by a task. `[weida LG-2, LG-3]`
///
/// # Cancel safety
///
/// Dropping the future resets the request and gives the reply up.
pub(crate) async fn ask(
    connection: &Connection,
    mut chunks: [Bytes; 2],
) -> Result<Asked, Unstarted> {
    let Ok((mut stream, recv)) = connection.open_bi().await else {
        return Err(Unstarted::Lost);
    };
    let reply = ReplyStream::new(recv, connection.clone());
    // There nearly always is room for all of it.
    if let Poll::Ready(written) = poll_once(stream.write_last(&mut chunks)) {
        written_out(connection, stream, written)?;
        return Ok(Asked::Sent(reply));
    }
    let mut reply: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(reply.recv());
    let answer = tokio::select! {
        biased;
        written = stream.write_last(&mut chunks) => {
            written_out(connection, stream, written)?;
            return Ok(Asked::Awaited(reply));
        }
        answer = reply.as_mut() => answer,
    };
    match answer {
        Ok(answer) => {
            let rest = Rest::on(connection);
            let shared = Arc::clone(connection.shared());
            shared.tasks.spawn(async move {
                // It ends at the latest when the replier wants no more of it.
                if stream.write_last(&mut chunks).await.is_ok() {
                    rest.0.park_receipt(stream);
                }
                // Behind the receipt, or a drain could find neither.
                drop(rest);
            });
            Ok(Asked::Answered(answer))
        }
        // Lost before the FIN, which decides it. [weida 7.2]
        Err(Error::Indeterminate) if connection.link().is_gone() => {
            Err(Unstarted::Error(connection.loss_error()))
        }
        Err(error) => Err(Unstarted::Error(error)),
    }
}

/// What is left to write of a request that was answered before. Whoever asked may
/// end now: the connection is still in use, and a drain waits. `[weida DR-2, CN-5]`
struct Rest(InUse);

impl Rest {
    fn on(connection: &Connection) -> Self {
        connection.shared().copies.add();
        Self(InUse::of(connection.clone()))
    }
}

impl Drop for Rest {
    fn drop(&mut self) {
        self.0.shared().copies.settle(1);
    }
}

/// Keeps what is left of a request whose writing ended.
fn written_out(
    connection: &Connection,
    mut stream: SendHalf,
    written: Result<(), SendFail>,
) -> Result<(), Unstarted> {
    match written {
        Ok(()) => {}
        // The answer says why the request was stopped. [weida RR-4]
        Err(SendFail::Stopped(_)) => stream.reset(codes::CANCELED),
        Err(fail) => return Err(Unstarted::Error(connection.send_error(fail))),
    }
    // The reply is the stronger answer; a drain still waits for the request's
    // receipt.
    connection.park_receipt(stream);
    Ok(())
}
