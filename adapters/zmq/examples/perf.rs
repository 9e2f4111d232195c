//! Measures throughput and latency. Run one role here and its counterpart with any ZeroMQ library.
//!
//! ```text
//! perf pull ENDPOINT SIZE COUNT      binds, receives, prints messages per second
//! perf push ENDPOINT SIZE COUNT      connects, sends
//! perf rep ENDPOINT SIZE COUNT       binds, echoes
//! perf req ENDPOINT SIZE COUNT       connects, sends requests, prints p50 and p99 round-trip time
//! ```

use std::io::Write;
use std::time::Duration;

use tokio::time::Instant;
use weida_zmq::{Bytes, Context, PullSocket, PushSocket, RepSocket, ReqSocket};

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    run(&arguments).await
}

pub(crate) async fn run(arguments: &[String]) -> Result<(), Box<dyn std::error::Error>> {
    let [role, endpoint, size, count] = arguments else {
        return Err("usage: perf pull|push|rep|req ENDPOINT SIZE COUNT".into());
    };
    let size: usize = size.parse()?;
    let count: u64 = count.parse()?;
    if count < 2 {
        return Err("COUNT must be at least 2".into());
    }
    let context = Context::new();
    let body = Bytes::from(vec![0; size]);
    match role.as_str() {
        "pull" => {
            let pull = PullSocket::new(&context)?;
            pull.bind(endpoint)?;
            // The clock starts with the first message.
            pull.recv().await?;
            let start = Instant::now();
            for _ in 1..count {
                pull.recv().await?;
            }
            let seconds = start.elapsed().as_secs_f64();
            #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
            let rate = (count - 1) as f64 / seconds;
            writeln!(
                std::io::stdout(),
                "{size} bytes, {count} messages, {rate:.0} messages/s"
            )?;
        }
        "push" => {
            let push = PushSocket::new(&context)?;
            push.connect(endpoint)?;
            for _ in 0..count {
                push.send(&body).await?;
            }
            push.close_within(Duration::from_secs(60)).await;
        }
        "rep" => {
            let mut rep = RepSocket::new(&context)?;
            rep.bind(endpoint)?;
            for _ in 0..count {
                let request = rep.recv().await?;
                rep.send(request).await?;
            }
            rep.close_within(Duration::from_secs(5)).await;
        }
        "req" => {
            let mut req = ReqSocket::new(&context)?;
            req.connect(endpoint)?;
            let mut times = Vec::new();
            for _ in 0..count {
                let start = Instant::now();
                req.send(&body).await?;
                req.recv().await?;
                times.push(start.elapsed());
            }
            times.sort_unstable();
            let percentile =
                |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
            writeln!(
                std::io::stdout(),
                "{size} bytes, p50 {:?}, p99 {:?}",
                percentile(50),
                percentile(99)
            )?;
        }
        _ => return Err(format!("unknown role {role}").into()),
    }
    Ok(())
}
