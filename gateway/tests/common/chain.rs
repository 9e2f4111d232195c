//! Two gateways in a chain: the site pushes messages over weida to the hub.

use std::time::Duration;

use weida_engine::Envelope;

use crate::common::routes::{ANY_PEER, TestSink, TestTopology, message};

/// Longer than the `attempt_timeout` and the retry backoff that the site is configured with.
pub(crate) const OUTAGE: Duration = Duration::from_millis(600);

pub(crate) fn hub_route(name: &str, rest: &str) -> String {
    format!(
        r#"
[[route]]
name = "{name}"
from = {{ weida = "/{name}", pattern = "pull" }}
to = {{ listener = "mqtt" }}
{rest}
"#
    )
}

pub(crate) fn site_route(hub: &TestTopology, name: &str, rest: &str) -> String {
    let url = hub.url(&format!("/{name}"));
    format!(
        r##"
[[route]]
name = "{name}"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"##
    )
}

pub(crate) async fn start_hub() -> TestTopology {
    TestTopology::start(&(hub_route("r", "") + ANY_PEER)).await
}

/// Starts a site with short timers.
pub(crate) async fn start_site(hub: &TestTopology) -> TestTopology {
    let timers = r#"attempt_timeout = "50ms"
retry = { backoff_min = "5ms", backoff_max = "20ms" }"#;
    TestTopology::start(&site_route(hub, "r", timers)).await
}

/// Returns numbered messages of one topic. Their sizes vary, so that later ones overtake earlier
/// ones on the wire.
pub(crate) fn numbered(count: u32) -> impl Iterator<Item = Envelope> {
    (0..count).map(|number| {
        let mut payload = number.to_be_bytes().to_vec();
        payload.resize([65_536, 4, 20_000, 512][number as usize % 4], 0);
        message("plant.7", payload)
    })
}

pub(crate) fn number_of(envelope: &Envelope) -> u32 {
    u32::from_be_bytes(envelope.payload[..4].try_into().unwrap())
}

pub(crate) async fn assert_received_in_order(sink: &mut TestSink, count: u32) {
    for expected in 0..count {
        assert_eq!(number_of(&*sink.accept().await), expected);
    }
}
