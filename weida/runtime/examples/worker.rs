//! A worker that takes jobs from a queue. Start several to share the work.
//!
//! ```text
//! cargo run -p weida@0.4.0 --example worker -- 'weida://sha256:...@127.0.0.1:7443/jobs'
//! echo 12 | weida request 'weida://sha256:...@127.0.0.1:7443/jobs'
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use std::io::Write as _;

use weida::{ClientTls, ConsumerOptions, Identity, Message, Runtime, RuntimeConfig, Trust};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("usage: worker URL")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let identity = Identity::load_or_create("worker.pem")?;
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let jobs = runtime.queue_consumer(tls, ConsumerOptions::default());
    jobs.connect_lazy(&url)?;
    println!("waiting for jobs");
    // `recv` keeps waiting while the consumer connects or reconnects.
    loop {
        work(jobs.recv().await?).await;
    }
}

async fn work(job: Message) {
    let Ok(number) = String::from_utf8_lossy(job.payload()).trim().parse::<u32>() else {
        // No worker could process this job, so the queue dead-letters it.
        return drop(job.reject().await);
    };
    // Acknowledge only when the work is done. If this process dies first, another worker gets the
    // job, so the work must be safe to repeat.
    match writeln!(std::io::stdout(), "{}", u64::from(number).pow(2)) {
        Ok(()) => job.ack_pipelined(),
        Err(_) => job.requeue(),
    }
}
