//! The reconnect loop, in virtual time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::status::{BrokerState, BrokerStatus};
use weida_engine::{MemoryRouteTable, Reconnect};
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, OpenConnection, Retry, ServerPool, UrlSyntax,
    keep_connected,
};

const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "test",
    plain_port: 1,
    tls_scheme: "tests",
    tls_port: 2,
    has_path: false,
    websocket: None,
};

/// A connector whose behaviour depends on the host name.
#[derive(Clone)]
struct ScriptedConnector {
    start: Instant,
    attempts: Arc<Mutex<Vec<String>>>,
    reports: usize,
}

impl Connector for ScriptedConnector {
    type Connection = ();

    async fn connect(&mut self, url: &BrokerUrl) -> Result<(), Disconnect> {
        let attempt = format!("{}@{}", url.host, self.start.elapsed().as_millis());
        self.attempts.lock().expect("not poisoned").push(attempt);
        let failure = Disconnect::new(DisconnectKind::Unreachable, "down");
        match &*url.host {
            "up" | "flapping" | "resets" | "hangs" | "hangs-too" => Ok(()),
            "denied" => Err(failure.broken().with_retry(Retry::Slow)),
            _ => Err(failure),
        }
    }

    async fn serve(&mut self, (): (), context: OpenConnection<'_>) -> Disconnect {
        if &*context.url.host == "flapping" {
            return Disconnect::new(DisconnectKind::Lost, "lost").with_progress(true);
        }
        let kind = if context.url.host.starts_with("hangs") {
            DisconnectKind::PingTimeout
        } else {
            DisconnectKind::Lost
        };
        tokio::select! {
            () = sleep_millis(2000), if &*context.url.host != "up" => {
                Disconnect::new(kind, "ended").with_progress(true)
            }
            () = context.shutdown.cancelled() => Disconnect::SHUTDOWN,
            () = context.status.reconnect_requested() => Disconnect::REQUESTED,
        }
    }

    fn disconnected(&mut self, _: &BrokerUrl, _: &Disconnect) {
        self.reports += 1;
    }
}

fn url(host: &str) -> BrokerUrl {
    URLS.parse_authority(host, false).expect("a valid host")
}

fn pool(hosts: &[&str]) -> ServerPool {
    let reconnect = Reconnect {
        jitter: 0.0,
        ..Reconnect::default()
    };
    ServerPool::new(hosts.iter().copied().map(url).collect(), reconnect)
}

/// Runs `count` connections until `scenario` ends, and returns their attempts as `host@millis`.
async fn attempts(
    pool: &ServerPool,
    count: usize,
    scenario: impl AsyncFnOnce(&BrokerStatus),
) -> Vec<String> {
    let status = BrokerStatus::default();
    let shutdown = CancellationToken::new();
    let first = ScriptedConnector {
        start: Instant::now(),
        attempts: Arc::default(),
        reports: 0,
    };
    let mut connectors = vec![first.clone(); count];
    let loops = connectors
        .iter_mut()
        .map(|connector| keep_connected(connector, pool, status.connection(), &shutdown));
    tokio::join!(futures_util::future::join_all(loops), async {
        scenario(&status).await;
        shutdown.cancel();
    });
    let attempts = first.attempts.lock().expect("not poisoned").clone();
    if attempts.len() > 1 {
        assert!(connectors.iter().all(|connector| connector.reports > 0));
    }
    attempts
}

async fn sleep_millis(count: u64) {
    sleep(Duration::from_millis(count)).await;
}

#[tokio::test(start_paused = true)]
async fn every_server_is_tried_before_the_backoff() {
    let attempts = attempts(&pool(&["a", "b"]), 1, async |_| sleep_millis(700).await).await;
    assert_eq!(attempts, ["a@0", "b@0", "a@200", "b@200", "a@600", "b@600"]);
}

#[tokio::test(start_paused = true)]
async fn connections_that_share_a_pool_dial_one_at_a_time() {
    let attempts = attempts(&pool(&["a"]), 100, async |_| sleep_millis(700).await).await;
    assert_eq!(attempts, ["a@0", "a@200", "a@600"]);
}

#[tokio::test(start_paused = true)]
async fn rejected_login_is_retried_slowly_unless_a_reconnect_is_requested() {
    let pool = pool(&["denied"]);
    let attempts = attempts(&pool, 1, async |status| {
        sleep_millis(40_000).await;
        assert_eq!(status.snapshot().state, BrokerState::Broken);
        status.request_reconnect();
        sleep_millis(1).await;
    });
    assert_eq!(attempts.await, ["denied@0", "denied@30000", "denied@40000"]);
}

#[tokio::test(start_paused = true)]
async fn requested_reconnect_returns_to_the_working_server() {
    let pool = pool(&["a", "up"]);
    let attempts = attempts(&pool, 1, async |status| {
        sleep_millis(10).await;
        status.request_reconnect();
        sleep_millis(10).await;
        let snapshot = status.snapshot();
        assert_eq!(
            (snapshot.state, snapshot.connects),
            (BrokerState::Running, 2)
        );
    });
    assert_eq!(attempts.await, ["a@0", "up@0", "up@10"]);
}

#[tokio::test(start_paused = true)]
async fn pool_follows_another_connection_of_its_broker() {
    let pool = pool(&["a", "b", "c"]);
    let attempts = attempts(&pool, 1, async |status| {
        sleep_millis(10).await;
        let other = status.connection();
        other.set_address(url("b").to_string());
        other.set_has_alternatives(true);
        other.set_connected(None);
        sleep_millis(200).await;
    });
    let expected = ["a@0", "b@0", "c@0", "b@200", "c@200", "a@200"];
    assert_eq!(attempts.await, expected);
}

#[tokio::test(start_paused = true)]
async fn preferred_address_that_is_not_configured_is_ignored() {
    let pool = pool(&["a", "b"]);
    let attempts = attempts(&pool, 1, async |status| {
        status.restore_preferred_address(url("up").to_string());
        sleep_millis(300).await;
    });
    assert_eq!(attempts.await, ["a@0", "b@0", "a@200", "b@200"]);
}

#[tokio::test(start_paused = true)]
async fn short_connections_back_off() {
    let attempts = attempts(&pool(&["flapping"]), 1, async |_| sleep_millis(700).await).await;
    assert_eq!(attempts, ["flapping@0", "flapping@200", "flapping@600"]);
}

#[tokio::test(start_paused = true)]
async fn rejected_login_delays_only_its_own_server() {
    let pool = pool(&["denied", "a"]);
    let attempts = attempts(&pool, 1, async |_| sleep_millis(700).await).await;
    assert_eq!(attempts, ["denied@0", "a@0", "a@200", "a@600"]);
}

#[tokio::test(start_paused = true)]
async fn avoided_server_is_used_when_the_others_are_down() {
    let pool = pool(&["up", "a"]);
    pool.avoid(&url("up"));
    let attempts = attempts(&pool, 1, async |_| sleep_millis(700).await).await;
    assert_eq!(attempts, ["a@0", "up@0"]);
}

#[tokio::test(start_paused = true)]
async fn discovered_server_replaces_an_avoided_one() {
    let pool = pool(&["a"]);
    assert!(!pool.has_alternative(&url("a")));
    pool.discover([url("a"), url("up")]);
    pool.avoid(&url("a"));
    assert_eq!(
        attempts(&pool, 1, async |_| sleep_millis(1).await).await,
        ["up@0"]
    );
}

#[tokio::test(start_paused = true)]
async fn temporary_redirect_ends_when_it_fails() {
    let pool = pool(&["up"]);
    pool.redirect(url("a"), false);
    let attempts = attempts(&pool, 1, async |_| sleep_millis(300).await).await;
    assert_eq!(attempts, ["a@0", "up@200"]);
}

#[tokio::test(start_paused = true)]
async fn server_that_hung_last_is_dialed_last() {
    let pool = pool(&["hangs", "hangs-too"]);
    let attempts = attempts(&pool, 1, async |_| sleep_millis(5000).await).await;
    assert_eq!(attempts, ["hangs@0", "hangs-too@2000", "hangs@4000"]);
}

#[tokio::test(start_paused = true)]
async fn server_that_closed_a_connection_is_dialed_again() {
    let pool = pool(&["resets", "up"]);
    let attempts = attempts(&pool, 1, async |_| sleep_millis(3000).await).await;
    assert_eq!(attempts, ["resets@0", "resets@2000"]);
}

#[tokio::test]
async fn discovered_servers_pass_to_a_pool_of_the_same_broker_and_urls() {
    let cx = MemoryRouteTable::new().context();
    let active = pool(&["a"]);
    active.inherit_discovered("plant", &cx);
    active.discover([url("b")]);
    for (broker, host, expected) in [
        ("other", "a", vec![url("a")]),
        ("plant", "c", vec![url("c")]),
        ("plant", "a", vec![url("a"), url("b")]),
    ] {
        let next = pool(&[host]);
        next.inherit_discovered(broker, &cx);
        assert_eq!(next.urls(), expected);
    }
}
