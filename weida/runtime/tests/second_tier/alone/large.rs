//! Tests that large payloads are streamed in constant memory.

use weida::{TransferMeta, Trust};

use crate::common::{Server, client, with_timeout};

/// Returns the peak resident memory of this process, in bytes.
fn peak_resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_echo_uses_constant_memory() {
    const TOTAL_BYTES: usize = 256 << 20;
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::start().await;
    let replier = server.listener.replier("/echo").unwrap();
    let runtime = client();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    let echo = async {
        let mut request = replier.accept().await.unwrap();
        let mut body = request.take_body();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        while let Some(chunk) = body.read_chunk(64 << 10).await.unwrap() {
            reply.write_chunk(chunk).await.unwrap();
        }
        reply.finish().unwrap();
    };
    let (mut request, reply) = requester.open(TransferMeta::default()).await.unwrap();
    let send = async {
        let chunk = bytes::Bytes::from(vec![0xA5; 256 << 10]);
        for _ in 0..TOTAL_BYTES / chunk.len() {
            request.write_chunk(chunk.clone()).await.unwrap();
        }
        request.finish().unwrap().delivered().await.unwrap();
    };
    let receive = async {
        let mut reply = reply.recv().await.unwrap();
        let mut received = 0;
        while let Some(chunk) = reply.read_chunk(usize::MAX).await.unwrap() {
            assert!(chunk == vec![0xA5; chunk.len()]);
            received += chunk.len();
        }
        received
    };
    let ((), (), received) = tokio::join!(echo, send, receive);
    assert_eq!(received, TOTAL_BYTES);
    let peak = peak_resident_bytes();
    assert!(peak < 64 << 20, "peak resident {} MiB", peak >> 20);
}
