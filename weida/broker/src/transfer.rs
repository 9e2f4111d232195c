//! The parts with which a queue receives transfers. They are public so that a program's other
//! receivers can apply the same bounds, fairness and ordering.

mod reader;
mod report;

pub use weida::relay::{FairQueue, ReadOrder, ReadPermit, SenderKey};

pub use self::reader::{PayloadReader, ReceivedTransfer};
pub use self::report::{DeliveryReport, ReportLoss, ReportQueue};
