//! The back channel: how far the receiver of a transfer says it got.
//!
//! ```text
//! sender                                    receiver
//! TransferMeta::with_report ──DATA 9,10,11──▶ IncomingTransfer::reporter
//! Cursors ◀──CURSOR stream: (level, offset)…── Reporter
//! ```
//!
//! A report is ordered per transfer and promises nothing: no transfer waits on
//! it, and a broken cursor stream fails nothing but the report. `orders.rs` is
//! the sender's table of what it ordered, `incoming.rs` reads the streams that
//! answer, `outgoing.rs` is the reporter on the stream `line.rs` opens. A connection on which nothing was
//! ordered holds no table. `[wire 14]`, `[weida 7.5]`

mod cursors;
mod incoming;
mod line;
mod orders;
mod outgoing;
mod set;

#[cfg(test)]
mod tests;

pub use cursors::Cursors;
pub(crate) use incoming::arrived;
pub(crate) use orders::{Ordered, Orders};
pub use outgoing::Reporter;
pub use set::CursorSet;

/// The report level at which a receiver states why it did not take a transfer.
///
/// A short transfer has its receipt before the receiver can stop it, so its sender does not see a
/// refusal. If the sender orders this level, a receiver of this runtime reports the
/// [stop code](crate::codes) as the offset when no endpoint takes the transfer. Applications may
/// report codes of their own.
///
/// Ordering it also declares that the sender waits for the report. If [`Reporter::finish`] cannot
/// send the report, it closes the connection, which ends that wait.
pub const REFUSED_LEVEL: weida_core::CursorLevel = weida_core::CursorLevel::Application(0x3e00);
