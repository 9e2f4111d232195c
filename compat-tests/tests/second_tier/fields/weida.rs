//! A weida program that pushes and pulls.

use weida::{
    Acknowledgement, ClientTls, Identity, IncomingMeta, Runtime, RuntimeConfig, TransferMeta, Trust,
};
use weida_testkit::free_address;

use super::{
    CORRELATION, DELETION, Message, Peer, Places, Plan, REPLY_TO, Side, TIME, decode, encode,
};

const CONTENT_TYPE: &str = "`content_type`";
const EXPIRY: &str = "extension key 68";
const LIFETIME_KEY: u64 = 68;
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) async fn peer(plan: Plan<'_>) -> Peer<'_> {
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/out").unwrap();
    let binding = listener.bind_quic("127.0.0.1:0".parse().unwrap(), identity);
    let binding = Box::pin(binding).await.unwrap();
    let url = format!("weida://{fingerprint}@{}/out", binding.local_addr());

    let gateway = Identity::generate().unwrap();
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key_file, gateway.to_pem().unwrap().as_bytes()).unwrap();
    let address = free_address();
    let base = format!("weida://{}@{address}", gateway.fingerprint().unwrap());
    let paths = Vec::from_iter(plan.sources.iter().map(|route| format!("/{route}")));
    let tables = if paths.is_empty() {
        String::new()
    } else {
        format!(
            "[identity]\nkey_file = {:?}
             [[listener]]\nname = 'programs'\nprotocol = 'weida'\nbind = '{address}'
             [[acl]]\nprincipals = ['peer:*']\nlistener = 'programs'\npublish = {paths:?}\n",
            key_file.path()
        )
    };
    Peer {
        source: Side::new(tables, &plan.sources, |route| {
            format!("weida = '/{route}', pattern = 'pull'")
        }),
        destination: Side::new(String::new(), &plan.destinations, |_| {
            format!("weida = '{url}', pattern = 'push'")
        }),
        exchange: Box::pin(async move {
            let _server = (listener, binding, key_file);
            plan.wait_for_routes().await;
            let identity = Identity::generate().unwrap();
            let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
            let mut pushers = Vec::new();
            for message in &plan.outgoing {
                let pusher = runtime.pusher(tls.clone());
                let url = format!("{base}/{}", message.route());
                Box::pin(pusher.connect(&url)).await.unwrap();
                let sending = pusher.send_with(write(message), &message.payload);
                Box::pin(sending).await.unwrap();
                pushers.push(pusher);
            }
            let mut received = Vec::new();
            while received.len() < plan.expected() {
                let transfer = puller.recv().await.unwrap();
                let mut message = read(transfer.meta());
                let mut reporter = transfer.reporter().unwrap();
                message.payload = transfer.collect(1 << 20).await.unwrap();
                let bytes = message.payload.len() as u64;
                let accepted = Acknowledgement::Accepted.into();
                reporter.report(accepted, bytes).await.unwrap();
                reporter.finish().await.unwrap();
                received.push(message);
            }
            received
        }),
    }
}

fn write(message: &Message) -> TransferMeta {
    let headers = Vec::from_iter(message.headers().map(|(name, value)| (name, encode(value))));
    let headers = headers.iter().map(|(name, value)| (*name, value.as_str()));
    let meta = TransferMeta::default().with_topic("reading");
    let mut meta = meta.with_headers(headers).unwrap();
    meta.content_type = message.text(CONTENT_TYPE);
    match message.lifetime(EXPIRY) {
        Some(millis) => meta.with_extension(LIFETIME_KEY, &millis.into()).unwrap(),
        None => meta,
    }
}

fn read(meta: &IncomingMeta) -> Message {
    let mut message = Message::default();
    message.set(CONTENT_TYPE, meta.content_type.as_ref());
    let lifetime = meta.extension(LIFETIME_KEY);
    message.set_lifetime(EXPIRY, lifetime.and_then(|value| value.as_uint()));
    for (name, value) in meta.headers() {
        message.set_header(name, decode(value));
    }
    message
}
