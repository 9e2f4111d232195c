//! Who is who on both sides: what the transport proved is named outward, what a ZeroMQ peer claims stays a claim. [weida S8-31, S8-32]

use serde_json::json;
use weida::{ClientTls, Identity, Trust};

use super::flows::Peer;
use super::{Socket, bound, gateway};
use crate::world::PATIENCE;

#[tokio::test(flavor = "multi_thread")]
async fn zmq_s8_32_outward_the_proved_peer_is_named() {
    let gateway = gateway(
        r#"
[[listen]]
name = "work"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "push"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "work"
subscribe = [""]
[[route]]
name = "work"
from = { weida = "/work", pattern = "pull" }
to = { socket = "work", frames = ["{peer}", "{payload}"] }
delivery = "at-most-once"
"#,
    )
    .await;
    let peer = Peer::new().await;
    let identity = Identity::generate().unwrap();
    let key = identity.fingerprint().unwrap().to_string();
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let pusher = peer.runtime.pusher(tls);
    let url = format!("{}/work", gateway.weida);
    pusher.connect(&url).await.unwrap();
    pusher.send(b"job").await.unwrap();
    let at = bound(&gateway, "work").await;
    let mut worker = Socket::open(&json!({ "type": "PULL", "connect": [at] })).await;
    let done = worker.step(&json!({ "raw": 1 })).await;
    assert_eq!(done, json!([[key, "job"]]));
}

/// A DEALER that calls itself like a weida key is a header at most: the peer that weida sees is the gateway.
#[tokio::test(flavor = "multi_thread")]
async fn zmq_s8_32_inward_no_claim_becomes_a_peer() {
    let peer = Peer::new().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let gateway = gateway(&format!(
        r#"
[[listen]]
name = "ask"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "router"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "ask"
publish = [""]
[[route]]
name = "ask"
from = {{ socket = "ask" }}
to = {{ weida = "{}", pattern = "request" }}
delivery = "at-most-once"
labels = true
"#,
        peer.url("/ask")
    ))
    .await;
    let claimed = Identity::generate().unwrap().fingerprint().unwrap();
    let at = bound(&gateway, "ask").await;
    let description = json!({ "type": "DEALER", "connect": [at], "identity": claimed.to_string() });
    let mut dealer = Socket::open(&description).await;
    dealer.begin(&json!({ "ask": [0, 1] }));
    let asked = tokio::time::timeout(PATIENCE, replier.accept()).await;
    let mut asked = asked.expect("the request arrives").unwrap();
    let seen = asked.body().meta().peer.and_then(|it| it.key());
    let seen = seen
        .expect("the gateway authenticates with its key")
        .to_string();
    assert_eq!(seen, gateway.fingerprint);
    assert_ne!(seen, claimed.to_string());
}
