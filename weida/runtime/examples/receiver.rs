//! Receives the MQTT messages that a gateway pushes. `docs/guides/rust-programs.md` is the guide.

use weida::{Identity, Runtime, RuntimeConfig, ServerTls, Trust};

type Result = std::result::Result<(), Box<dyn std::error::Error>>;

pub(crate) async fn run(bind: &str, pem: &str, gateway: &str, print: impl Fn(String)) -> Result {
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let listener = runtime.listener();
    let readings = listener.puller("/readings")?;
    let tls = ServerTls::new(Identity::from_pem_file(pem));
    let tls = tls.require_client(Trust::pin(gateway.parse()?));
    let _binding = listener.bind_quic(bind.parse()?, tls).await?;
    loop {
        let message = readings.recv_message(1 << 20).await?;
        let meta = message.meta();
        let topic = meta.original_topic().unwrap_or_default();
        let claim = meta.principal();
        let sender = claim.as_ref().and_then(|claim| claim.trusting(&[]));
        let sender = sender.map_or("unknown", |principal| principal.as_str());
        let text = String::from_utf8_lossy(message.payload());
        print(format!("{topic} from {sender}: {text}"));
        // `ack().await` would wait a round trip for each message.
        message.ack_pipelined();
    }
}

#[expect(clippy::print_stdout, reason = "the example prints its result")]
#[tokio::main]
async fn main() -> Result {
    let gateway = std::env::args()
        .nth(1)
        .ok_or("usage: receiver KEY [ADDRESS]")?;
    let bind = std::env::args().nth(2);
    let bind = bind.as_deref().unwrap_or("127.0.0.1:7444");
    let print = |line| println!("{line}");
    run(bind, "receiver.pem", &gateway, print).await
}
