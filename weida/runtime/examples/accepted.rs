//! Pushes messages and waits for the receiving application to acknowledge each one.
//!
//! A transport receipt does not mean that the application has read the message. For that, the
//! sender requests a report, and the receiver reports `Accepted` once it has taken responsibility
//! for the payload. Reports are optional, so the sender waits with a timeout and treats a missing
//! report as an unknown outcome.

use std::time::Duration;

use weida::{
    Acknowledgement, CursorLevel, Identity, Puller, Pusher, ReportMode, Result, Runtime,
    RuntimeConfig, TransferMeta, Trust,
};

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

/// The outcome of a message as seen by the sender.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The application accepted the message.
    Accepted,
    /// The transport received the message, but the application did not acknowledge it.
    Unknown,
}

/// Pushes `body` and waits up to `timeout` for the acknowledgement.
async fn push(pusher: &Pusher, body: &[u8], timeout: Duration) -> Result<Outcome> {
    // Request only the final report, without progress updates.
    let meta = TransferMeta::default()
        .with_report([ACCEPTED])
        .with_report_mode(ReportMode::FinalOnly);
    let mut transfer = pusher.open(meta).await?;
    // Get the report handle first, because `finish` consumes the transfer.
    let mut cursors = transfer.cursors().expect("a report was requested");
    transfer.write_all(body).await?;
    transfer.finish()?.delivered().await?;
    let acknowledged = async {
        // `None` means that the report has ended.
        while let Some(report) = cursors.changed().await {
            if report.offset(ACCEPTED) == Some(body.len() as u64) {
                return Outcome::Accepted;
            }
        }
        Outcome::Unknown
    };
    Ok(tokio::time::timeout(timeout, acknowledged)
        .await
        .unwrap_or(Outcome::Unknown))
}

/// Stores and acknowledges each message that is valid UTF-8.
async fn store_orders(puller: &Puller, orders: &mut Vec<String>) -> Result<()> {
    loop {
        let message = puller.recv().await?;
        // Get the reporter before `collect` consumes the message. It is `None` if the sender did
        // not request a report.
        let reporter = message.reporter();
        let body = message.collect(64 << 10).await?;
        let Ok(order) = String::from_utf8(body) else {
            // End the report without accepting, so that the sender does not wait for its timeout.
            if let Some(reporter) = reporter {
                reporter.finish().await?;
            }
            continue;
        };
        let bytes = order.len() as u64;
        orders.push(order);
        if let Some(mut reporter) = reporter {
            reporter.report(ACCEPTED, bytes).await?;
            reporter.finish().await?;
        }
    }
}

/// Sends two valid messages and an invalid one. Returns their outcomes and the stored orders.
pub(crate) async fn run() -> Result<(Vec<Outcome>, Vec<String>)> {
    let identity = Identity::generate()?;
    let key = identity.fingerprint()?;
    let server = Runtime::new(RuntimeConfig::default())?;
    let listener = server.listener();
    let puller = listener.puller("/orders")?;
    let binding = listener
        .bind_quic(([127, 0, 0, 1], 0).into(), identity)
        .await?;
    let url = format!("weida://{key}@{}/orders", binding.local_addr());

    let sending = async {
        let client = Runtime::new(RuntimeConfig::default())?;
        let pusher = client.pusher(Trust::by_address());
        pusher.connect(&url).await?;
        let mut outcomes = Vec::new();
        for body in [&b"one coffee"[..], b"\xFF\xFE", b"two teas"] {
            outcomes.push(push(&pusher, body, Duration::from_secs(10)).await?);
        }
        Ok::<_, weida::Error>(outcomes)
    };
    let mut orders = Vec::new();
    let outcomes = tokio::select! {
        outcomes = sending => outcomes?,
        result = store_orders(&puller, &mut orders) => {
            result?;
            Vec::new()
        }
    };
    Ok((outcomes, orders))
}

#[cfg_attr(test, expect(dead_code, reason = "the test calls `run` directly"))]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (outcomes, orders) = run().await?;
    #[expect(clippy::print_stdout, reason = "the example prints its result")]
    {
        println!("outcomes: {outcomes:?}, stored orders: {orders:?}");
    }
    Ok(())
}
