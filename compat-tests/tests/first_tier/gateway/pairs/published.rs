//! A pusher and a puller that use the released `weida` crate, as peers of the gateway.

use std::io::Write as _;

use weida_published::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_testkit::free_address;

use super::{Incoming, Outgoing, RouteEndFixture};

pub(crate) async fn source(mut outgoing: Outgoing) -> RouteEndFixture {
    let gateway = Identity::generate().unwrap();
    let mut key_file = tempfile::NamedTempFile::new().unwrap();
    key_file
        .write_all(gateway.to_pem().unwrap().as_bytes())
        .unwrap();
    let address = free_address();
    let url = format!("weida://{}@{address}/in", gateway.fingerprint().unwrap());
    let tables = format!(
        "[identity]\nkey_file = '{}'\n\
         [[listener]]\nname = 'source'\nprotocol = 'weida'\nbind = '{address}'\n\
         [[acl]]\nprincipals = ['peer:*']\nlistener = 'source'\npublish = ['/in']",
        key_file.path().display()
    );
    RouteEndFixture::new(tables, "{ weida = '/in', pattern = 'pull' }", async move {
        let _key_file = key_file;
        let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
        let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate().unwrap());
        let pusher = runtime.pusher(tls);
        pusher.connect(&url).await.unwrap();
        while let Some(payload) = outgoing.recv().await {
            let meta = TransferMeta::default().with_topic("plant.temp");
            pusher.send_with(meta, &payload).await.unwrap();
        }
    })
}

pub(crate) async fn destination(incoming: Incoming) -> RouteEndFixture {
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/out").unwrap();
    let binding = listener
        .bind_quic("127.0.0.1:0".parse().unwrap(), identity)
        .await
        .unwrap();
    let url = format!("weida://{fingerprint}@{}/out", binding.local_addr());
    let route_end = format!("{{ weida = '{url}', pattern = 'push' }}");
    RouteEndFixture::new(String::new(), &route_end, async move {
        let _server = (runtime, listener, binding);
        loop {
            let transfer = puller.recv().await.unwrap();
            let reporter = transfer.reporter();
            let payload = transfer.collect(1 << 20).await.unwrap();
            let bytes = payload.len() as u64;
            incoming.send(payload).await.unwrap();
            if let Some(mut reporter) = reporter {
                let accepted = weida_published::Acknowledgement::Accepted;
                let level = weida_published::CursorLevel::Known(accepted);
                reporter.report(level, bytes).await.unwrap();
                reporter.finish().await.unwrap();
            }
        }
    })
}
