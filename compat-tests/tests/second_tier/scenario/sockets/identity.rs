//! Authenticated weida peers are reported to ZeroMQ peers, and a ZeroMQ routing ID never becomes an
//! identity.

use serde_json::json;
use weida::{ClientTls, Identity, Trust};
use weida_testkit::TIMEOUT;

use super::flows::Peer;
use super::{LibzmqSocket, endpoint_of, gateway};

#[tokio::test(flavor = "multi_thread")]
async fn authenticated_peer_is_reported_to_zeromq() {
    let gateway = gateway(
        r#"
[[listener]]
name = "work"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "push"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "work"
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
    let endpoint = endpoint_of(&gateway, "work").await;
    let mut worker = LibzmqSocket::open(&json!({ "type": "PULL", "connect": [endpoint] })).await;
    let done = worker.step(&json!({ "raw": 1 })).await;
    assert_eq!(done, json!([[key, "job"]]));
}

/// Even if a DEALER's routing ID is a weida fingerprint, the weida peer sees the gateway's key.
#[tokio::test(flavor = "multi_thread")]
async fn routing_id_cannot_impersonate_a_peer() {
    let peer = Peer::new().await;
    let replier = peer.listener.replier("/ask").unwrap();
    let gateway = gateway(&format!(
        r#"
[[listener]]
name = "ask"
protocol = "zmq"
bind = "tcp://127.0.0.1:0"
pattern = "router"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "ask"
publish = [""]
[[route]]
name = "ask"
from = {{ socket = "ask" }}
to = {{ weida = "{}", pattern = "request" }}
delivery = "at-most-once"
add_client_headers = true
"#,
        peer.url("/ask")
    ))
    .await;
    let fake_fingerprint = Identity::generate().unwrap().fingerprint().unwrap();
    let endpoint = endpoint_of(&gateway, "ask").await;
    let identity = fake_fingerprint.to_string();
    let description = json!({ "type": "DEALER", "connect": [endpoint], "identity": identity });
    let mut dealer = LibzmqSocket::open(&description).await;
    dealer.start_step(&json!({ "ask": [0, 1] }));
    let request = tokio::time::timeout(TIMEOUT, replier.accept()).await;
    let mut request = request.expect("the request arrives").unwrap();
    let seen = request.body().meta().peer.and_then(|peer| peer.key());
    let seen = seen
        .expect("the gateway authenticates with its key")
        .to_string();
    assert_eq!(seen, gateway.fingerprint);
    assert_ne!(seen, fake_fingerprint.to_string());
}
