//! The parts with which a queue receives transfers. They are public so that a program's other
//! receivers can apply the same bounds, fairness and ordering.

mod fair_queue;
mod reader;
mod report;
mod sequences;

use bytes::Bytes;
use weida::OutgoingTransfer;

pub use self::fair_queue::{FairQueue, ReadPermit, SenderKey};
pub use self::reader::{PayloadReader, ReceivedTransfer};
pub use self::report::{DeliveryReport, ReportLoss, ReportQueue};
pub use self::sequences::Sequences;

/// Writes the prefix, if any, and the payload.
///
/// # Errors
/// Fails if the peer stops the stream, or the connection ends.
pub async fn write_payload(
    transfer: &mut OutgoingTransfer,
    prefix: Option<Bytes>,
    payload: Bytes,
) -> Result<(), weida::Error> {
    if let Some(prefix) = prefix {
        transfer.write_chunk(prefix).await?;
    }
    transfer.write_chunk(payload).await
}
