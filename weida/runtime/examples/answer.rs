//! Answers the requests of a gateway through a tower timeout.
//!
//! ```text
//! cargo run -p weida@0.4.0 --features tower --example answer -- 127.0.0.1:7444 sha256:GATEWAY
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its address")]

use std::time::Duration;

use tower::{BoxError, ServiceBuilder};
use weida::service::IncomingMessage;
use weida::{Identity, Runtime, RuntimeConfig, ServerTls, Trust};

async fn answer(request: IncomingMessage) -> Result<String, BoxError> {
    let topic = request.meta.original_topic().unwrap_or_default();
    let seconds = std::str::from_utf8(&request.payload)?.parse()?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(format!("{topic} took {seconds} s"))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let [_, bind, gateway] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: answer HOST:PORT GATEWAY_KEY".into());
    };
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let identity = Identity::load_or_create("answer.pem")?;
    let key = identity.fingerprint()?;
    let listener = runtime.listener();
    let requests = listener.replier("/ask")?;
    let tls = ServerTls::new(identity).require_client(Trust::pin(gateway.parse()?));
    let binding = listener.bind_quic(bind.parse()?, tls).await?;
    println!("weida://{key}@{}/ask", binding.local_addr());
    let service = ServiceBuilder::new().timeout(Duration::from_secs(2));
    Ok(requests.serve(1 << 20, service.service_fn(answer)).await?)
}
