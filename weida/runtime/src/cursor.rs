//! Progress reports from the receiver of a transfer to its sender.
//!
//! ```text
//! sender                                    receiver
//! TransferMeta::with_report ──DATA header───▶ IncomingTransfer::reporter
//! Cursors ◀──CURSOR stream: (level, offset)…── Reporter
//! ```
//!
//! The sender requests a report per transfer. Reports are best effort: no transfer waits for one,
//! and a failed CURSOR stream affects only its report. `requests.rs` requests a report,
//! `incoming.rs` reads CURSOR streams, and `outgoing.rs` writes them through `report_stream.rs`.
//! See `docs/internals/wire-protocol.md#cursors`.

mod cursors;
mod incoming;
mod outgoing;
mod report_stream;
mod requests;

#[cfg(test)]
mod tests;

pub use cursors::Cursors;
pub(crate) use incoming::handle_stream;
pub use outgoing::Reporter;
pub(crate) use report_stream::ReportReceipt;
pub(crate) use requests::RequestedReport;

/// The report level at which a receiver reports why it rejected a transfer.
///
/// A short transfer is acknowledged before the receiver can stop it, so its sender does not see the
/// rejection. If the sender requests this level and no endpoint accepts the transfer, this runtime
/// reports the [stop code](crate::codes) as the offset. Applications may report their own codes.
///
/// Requesting this level also declares that the sender waits for the report. If
/// [`Reporter::finish`] cannot send the report, it closes the connection to end that wait.
pub const REFUSED_LEVEL: weida_core::CursorLevel = weida_core::CursorLevel::Application(0x3e00);

/// The report level at which a consumer asks a queue to deliver a message again after a delay. The
/// offset is that delay in milliseconds.
pub const RETRY_LEVEL: weida_core::CursorLevel = weida_core::CursorLevel::Application(0x3e01);
