//! A push route, and the delivery reports of its peer.

use weida::{Acknowledgement, CursorLevel, IncomingTransfer};

use crate::common::routes::with_timeout;

pub(crate) const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

pub(crate) fn push_route(url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"##
    )
}

/// Reads `transfer` and reports `level` for `bytes` bytes, or for the whole body if `bytes` is
/// `None`.
pub(crate) async fn read_and_report(
    transfer: IncomingTransfer,
    level: Acknowledgement,
    bytes: Option<u64>,
) {
    let mut reporter = transfer.reporter().unwrap();
    let body = with_timeout("the body", transfer.collect(1 << 20))
        .await
        .unwrap();
    let bytes = bytes.unwrap_or(body.len() as u64);
    reporter.report(level.into(), bytes).await.unwrap();
    with_timeout("the report", reporter.finish()).await.unwrap();
}
