//! Sends a message, and waits for the receiver's report.

use std::pin::pin;

use futures_util::FutureExt as _;
use weida_core::{Acknowledgement, CursorLevel, Error, ReportMode, Result, codes};

use crate::connection::{Connection, InUseGuard, StartError, closing, start_stream};
use crate::cursor::{Cursors, REFUSED_LEVEL, RequestedReport};
use crate::link::SendError;
use crate::outbox::Outbox;
use crate::transfer::TransferMeta;

// The codes that a gateway adds to the stop codes. See
// `docs/internals/wire-protocol.md#refusal-codes`.
const TOO_LARGE: u64 = 64;
const BAD_NAME: u64 = 65;
const HEADERS_TOO_LARGE: u64 = 66;
const EXPIRED: u64 = 67;
const NOT_AUTHORIZED: u64 = 68;

/// Sends `body` to the next connected peer, and waits until the peer reports it as accepted.
pub(crate) async fn send_confirmed(outbox: &Outbox, meta: TransferMeta, body: &[u8]) -> Result<()> {
    let bytes = body.len() as u64;
    let meta = meta
        .with_content_len(bytes)
        .with_report([Acknowledgement::Accepted.into(), REFUSED_LEVEL])
        .with_report_mode(ReportMode::FinalOnly);
    let mut selector = outbox.dialer().selector();
    loop {
        let (connection, slot) = selector.next().await?;
        outbox.flushed().await;
        connection.enable_reports(&meta.report).await;
        let report = RequestedReport::tracked(&connection, &meta.report)?;
        let head = slot.head(&meta, &report)?;
        let cursors = report.into_cursors().expect("a report was requested");
        match start_stream(&connection, slot.path(), head, Some(body)).await {
            Ok(stream) => {
                let receipt = stream.acknowledged();
                connection.track_receipt(stream);
                let connection = InUseGuard::new(connection);
                return confirmation(&connection, cursors, receipt, bytes).await;
            }
            // Nothing was sent, so try another peer or wait for the reconnect.
            Err(StartError::ConnectionLost) => selector.wait_for_loss(&connection, &slot).await?,
            Err(StartError::Failed(error)) => return Err(refusal(&cursors).unwrap_or(error)),
        }
    }
}

async fn confirmation(
    connection: &Connection,
    mut cursors: Cursors,
    receipt: impl Future<Output = Result<(), SendError>>,
    bytes: u64,
) -> Result<()> {
    let _awaited = connection.shared().awaited_answers.token();
    let mut receipt = pin!(receipt.fuse());
    while cursors.offset(CursorLevel::from(Acknowledgement::Accepted)) < Some(bytes) {
        tokio::select! {
            biased;
            changed = cursors.changed() => if changed.is_none() {
                return Err(match refusal(&cursors) {
                    Some(error) => error,
                    None if connection.link().is_closed() => Error::Indeterminate,
                    None => Error::NoReply,
                });
            },
            // After a lost connection, the report may still be readable.
            received = &mut receipt => if let Err(SendError::Stopped(code)) = received {
                return Err(closing::stop_error(code));
            },
        }
    }
    Ok(())
}

fn refusal(cursors: &Cursors) -> Option<Error> {
    Some(match cursors.offset(REFUSED_LEVEL)? {
        TOO_LARGE | HEADERS_TOO_LARGE => Error::LimitExceeded(None),
        BAD_NAME | NOT_AUTHORIZED => Error::Rejected,
        EXPIRED => Error::Expired,
        code => codes::stop_reason(code).into(),
    })
}
