//! Serves a queue whose messages survive a restart, until Ctrl-C.
//!
//! ```text
//! cargo run -p weida-broker@0.4.0 --features store --example durable_queue -- 127.0.0.1:7443
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its address")]

use weida::auth::ClientTrust;
use weida::{Identity, Runtime, RuntimeConfig, ServerTls};
use weida_broker::{DiskStore, Queue, QueueKind, QueueLimits};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let bind = std::env::args()
        .nth(1)
        .ok_or("usage: durable_queue HOST:PORT")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let store = DiskStore::open("jobs")?;
    let queue = Queue::new("/jobs", QueueKind::Shared, QueueLimits::default(), store);

    let identity = Identity::load_or_create("queue.pem")?;
    let key = identity.fingerprint()?;
    // Every peer with a key may produce and consume. `Trust::pin` admits only known ones.
    let tls = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
    let listener = runtime.listener();
    let binding = listener.bind_quic(bind.parse()?, tls).await?;
    println!("weida://{key}@{}/jobs", binding.local_addr());
    Ok(queue.run_on(&listener, tokio::signal::ctrl_c()).await?)
}
