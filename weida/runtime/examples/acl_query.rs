//! Lets a subscriber find out whether it is authorized.
//!
//! Subscriptions are not acknowledged, so a denied subscriber just receives nothing. This server
//! offers a request endpoint next to the publisher that replies `yes` or `no`. Both endpoints apply
//! the same check to the client's authenticated key.

use std::sync::Arc;

use weida::{
    Admission, ClientTls, ClientTrust, Fingerprint, Identity, PeerIdentity, Replier, Result,
    Runtime, RuntimeConfig, ServerTls, TransferMeta, Trust,
};

/// Decides whether a client key may receive published messages.
type AccessCheck = Arc<dyn Fn(Option<Fingerprint>) -> bool + Send + Sync>;

/// Replies `yes` or `no` to each request, depending on the client's key.
async fn serve_queries(replier: &Replier, allowed: &AccessCheck) -> Result<()> {
    loop {
        let request = replier.accept().await?;
        let peer = request.meta().peer.as_ref().and_then(PeerIdentity::key);
        let authorized_reply: &[u8] = if allowed(peer) { b"yes" } else { b"no" };
        let mut reply = request.reply(TransferMeta::default()).await?;
        reply.write_all(authorized_reply).await?;
        drop(reply.finish()?);
    }
}

/// Runs an authorized and an unauthorized client. Returns the reply that each one got and the
/// number of messages published to it.
pub(crate) async fn run() -> Result<Vec<(String, usize)>> {
    let server = Identity::generate()?;
    let authorized = Identity::generate()?;
    let unauthorized = Identity::generate()?;
    let authorized_key = authorized.fingerprint()?;
    let allowed: AccessCheck = Arc::new(move |peer| peer == Some(authorized_key));

    let runtime = Runtime::new(RuntimeConfig::default())?;
    let listener = runtime.listener();
    let key = server.fingerprint()?;
    let tls = ServerTls::new(server).require_client(ClientTrust::AnyKey);
    let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), tls).await?;
    let is_allowed = Arc::clone(&allowed);
    let publisher = listener
        .publisher("/prices")?
        .with_admission(move |request| {
            if is_allowed(request.peer.and_then(PeerIdentity::key)) {
                Admission::Record
            } else {
                Admission::DeclineCopies
            }
        });
    let replier = listener.replier("/prices/may-i")?;

    let run_clients = async {
        let mut results = Vec::new();
        for identity in [authorized, unauthorized] {
            let client = Runtime::new(RuntimeConfig::default())?;
            let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
            let address = format!("weida://{key}@{}", binding.local_addr());
            let requester = client.requester(tls.clone());
            requester
                .connect(&format!("{address}/prices/may-i"))
                .await?;
            let authorized_reply = requester.request(b"#").await?.collect(16).await?;
            let authorized_reply = String::from_utf8_lossy(&authorized_reply).into_owned();

            let before = publisher.filter_count();
            let subscriber = client.subscriber(tls);
            subscriber.subscribe("#").await?;
            subscriber.connect(&format!("{address}/prices")).await?;
            while publisher.filter_count() == before {
                client
                    .exec()
                    .sleep(std::time::Duration::from_millis(5))
                    .await;
            }
            // Both subscriptions are recorded, but only the authorized one gets the message.
            results.push((authorized_reply, publisher.publish("px.eur", "1.08")?));
            client.shutdown().await;
            while publisher.filter_count() != 0 {
                runtime
                    .exec()
                    .sleep(std::time::Duration::from_millis(5))
                    .await;
            }
        }
        Ok::<_, weida::Error>(results)
    };
    let results = tokio::select! {
        results = run_clients => results?,
        stopped = serve_queries(&replier, &allowed) => return stopped.map(|()| Vec::new()),
    };
    runtime.shutdown().await;
    Ok(results)
}

#[cfg_attr(test, expect(dead_code, reason = "the test calls `run` directly"))]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    for (authorized_reply, sent_count) in run().await? {
        #[expect(clippy::print_stdout, reason = "the example prints its result")]
        {
            println!("authorized: {authorized_reply}, messages sent: {sent_count}");
        }
    }
    Ok(())
}
