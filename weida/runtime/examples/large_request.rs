//! Streams a request that is larger than the receive windows while reading the reply.
//!
//! A replier may start replying before it has read the whole request. If the requester wrote the
//! whole request before reading, both sides would fill their flow control windows and deadlock.

use weida::{Identity, Limits, Requester, Result, Runtime, RuntimeConfig, TransferMeta};

/// Sends `body` and reads the reply concurrently.
pub(crate) async fn request_concurrently(
    requester: &Requester,
    body: &[u8],
    max_reply_bytes: usize,
) -> Result<Vec<u8>> {
    let (mut request, reply) = requester.open(TransferMeta::default()).await?;
    let write = async {
        request.write_all(body).await?;
        request.finish().map(drop)
    };
    let read = async { reply.recv().await?.collect(max_reply_bytes).await };
    let (written, response) = tokio::join!(write, read);
    // Check the reply first: if both directions failed, its error is the more specific one.
    let response = response?;
    written?;
    Ok(response.to_vec())
}

/// Returns a configuration with small receive windows, so that a few MiB exceed them.
pub(crate) fn small_windows() -> RuntimeConfig {
    RuntimeConfig {
        limits: Limits {
            stream_receive_window: 64 << 10,
            connection_receive_window: 256 << 10,
            ..Limits::default()
        },
        ..RuntimeConfig::default()
    }
}

/// Echoes one request chunk by chunk.
pub(crate) async fn echo(replier: &weida::Replier) -> Result<()> {
    let mut request = replier.accept().await?;
    let mut body = request.take_body();
    let mut reply = request.reply(TransferMeta::default()).await?;
    while let Some(chunk) = body.read_chunk(16 << 10).await? {
        reply.write_chunk(chunk).await?;
    }
    reply.finish().map(drop)
}

#[cfg_attr(
    test,
    expect(dead_code, reason = "the test calls the other functions directly")
)]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let runtime = Runtime::new(small_windows())?;
    let listener = runtime.listener();
    let identity = Identity::generate()?;
    let key = identity.fingerprint()?;
    let binding = listener
        .bind_quic(([127, 0, 0, 1], 0).into(), identity)
        .await?;
    let replier = listener.replier("/echo")?;
    let client = Runtime::new(small_windows())?;
    let requester = client.requester(weida::Trust::by_address());
    requester
        .connect(&format!("weida://{key}@{}/echo", binding.local_addr()))
        .await?;
    let body = vec![7; 4 << 20];
    let (response, echoed) = tokio::join!(
        request_concurrently(&requester, &body, 8 << 20),
        echo(&replier)
    );
    echoed?;
    #[expect(clippy::print_stdout, reason = "the example prints its result")]
    {
        println!("received {} bytes", response?.len());
    }
    Ok(())
}
