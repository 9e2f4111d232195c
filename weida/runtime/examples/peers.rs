//! Sends a request and gets a reply without a broker. The client pins the server's key.
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use weida::{Identity, Runtime, RuntimeConfig, TransferMeta, Trust};

#[tokio::main]
async fn main() -> weida::Result<()> {
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let identity = Identity::generate()?;
    let key = identity.fingerprint()?;
    let listener = runtime.listener();
    let binding = listener
        .bind_quic(([127, 0, 0, 1], 0).into(), identity)
        .await?;
    let replier = listener.replier("/shout")?;
    let address = format!("weida://{key}@{}/shout", binding.local_addr());
    println!("listening on {address}");

    let serve = async {
        let mut request = replier.accept().await?;
        let payload = request.body().read_capped(1024).await?;
        let mut reply = request.reply(TransferMeta::default()).await?;
        reply.write_all(&payload.to_ascii_uppercase()).await?;
        reply.finish().map(drop)
    };
    let requester = runtime.requester(Trust::by_address());
    requester.connect(&address).await?;
    let (reply, served) = tokio::join!(requester.request(b"hello"), serve);
    served?;
    let payload = reply?.collect(1024).await?;
    println!("reply: {}", String::from_utf8_lossy(&payload));
    runtime.shutdown().await;
    Ok(())
}
