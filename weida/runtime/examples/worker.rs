//! A worker that takes jobs from a queue. Start several to share the work.
//!
//! ```text
//! cargo run -p weida@0.2.0 --example worker -- 'weida://sha256:...@127.0.0.1:7443/jobs'
//! echo 12 | weida request 'weida://sha256:...@127.0.0.1:7443/jobs'
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use std::io::Write as _;

use weida::{ClientTls, ConsumerOptions, Identity, Runtime, RuntimeConfig, Trust};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args()
        .nth(1)
        .ok_or("usage: worker weida://sha256:HEX@HOST:PORT/path")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;

    // A real worker loads its key from a file, so that an ACL rule can name it.
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate()?);
    let options = ConsumerOptions {
        prefetch: 8,
        ..ConsumerOptions::default()
    };
    let jobs = runtime.queue_consumer(tls, options);
    jobs.connect(&url).await?;
    println!("waiting for jobs");

    // `recv` keeps waiting while the consumer reconnects.
    loop {
        let job = jobs.recv().await?;
        let Ok(number) = String::from_utf8_lossy(job.payload()).trim().parse::<u32>() else {
            // No worker could process this job, so the queue dead-letters it.
            drop(job.reject().await);
            continue;
        };
        // Acknowledge only when the work is done. If this process dies first, another worker gets
        // the job, so the work must be safe to repeat.
        match writeln!(std::io::stdout(), "{}", u64::from(number).pow(2)) {
            // `ack` fails only if the connection was lost. The queue then delivers the job again.
            Ok(()) => drop(job.ack().await),
            Err(_) => job.requeue(),
        }
    }
}
