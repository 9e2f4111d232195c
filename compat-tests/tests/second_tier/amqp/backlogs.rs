//! Where the backlog of a queue waits while the destination takes nothing.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{Gateway, eventually_some, free_port, wait_for};

use crate::amqp::fidelity::{configuration, route};
use crate::amqp::harness::TIMEOUT;

const BACKLOG: usize = 20;
/// Longer than a route waits before it spools a topic that holds up others.
const SPOOL_DELAY: Duration = Duration::from_millis(2500);

/// The path of each request that the webhook has refused, and the time of the answer.
type Refusals = Arc<Mutex<Vec<(String, Instant)>>>;

pub(crate) async fn run(rabbit: &Rabbit) {
    tokio::join!(
        Box::pin(pause_returns_what_a_webhook_has_refused(rabbit)),
        Box::pin(timeout_takes_the_commands_during_an_outage(rabbit)),
    );
}

/// Returns routes to the broker `hook` from the queues `PREFIX.NAME`, and those names. Only the last
/// route of each has the `keys`.
fn routes(prefix: &str, port: u16, keys: &str) -> (String, [&'static str; 3]) {
    let from = |broker: &str, name: &str| format!("broker = '{broker}', queue = '{prefix}.{name}'");
    let hook = |name: &str| format!("broker = 'hook', path = '/{name}'");
    let routes = [
        format!("[[broker]]\nname = 'hook'\nurl = 'http://127.0.0.1:{port}'\n"),
        route("v091", &from("v091", "v091"), &hook("v091")) + keys,
        route("v10", &from("v10", "v10"), &hook("v10")) + keys,
        route("path", &from("v091", "path"), "weida = '/p'"),
        route("reader", "weida = '/p'", &hook("path")) + keys,
    ];
    (routes.concat(), ["v091", "v10", "path"])
}

async fn answer_404(listener: TcpListener, refusals: Refusals) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let response = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let mut request = [0; 4096];
        let length = stream.read(&mut request).await.unwrap_or_default();
        let request = String::from_utf8_lossy(&request[..length]);
        if let Some(path) = request.split(' ').nth(1) {
            let refusal = (path.to_owned(), Instant::now());
            refusals.lock().unwrap().push(refusal);
            let _: Result<(), _> = stream.write_all(response).await;
        }
    }
}

/// Returns whether the route to `/NAME` has had the chance to spool, however slowly it runs. It
/// makes one request at a time. So its wait began before the second request, and it has seen the
/// time of an answer when it makes the next one.
fn has_retried_after_the_delay(refusals: &Refusals, name: &str) -> bool {
    let refusals = refusals.lock().unwrap();
    let own = refusals.iter().filter(|(path, _)| path[1..] == *name);
    let times = Vec::from_iter(own.map(|(_, time)| *time));
    matches!(times[..], [_, second, .., late, _] if late >= second + SPOOL_DELAY)
}

async fn pause_returns_what_a_webhook_has_refused(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (routes, names) = routes("refused", listener.local_addr().unwrap().port(), "");
    let mut server = JoinSet::new();
    let refusals = Refusals::default();
    server.spawn(answer_404(listener, Arc::clone(&refusals)));
    for name in names {
        let queue = format!("refused.{name}");
        client.queue(&queue).await;
        client.put_numbers(&queue, BACKLOG).await;
    }
    let gateway = Gateway::run(&configuration(rabbit, &routes)).await;
    let wait_for_ready = async |name: &str, count: usize| {
        let queue = format!("refused.{name}");
        let is_ready = || async { (client.ready(&queue).await as usize == count).then_some(()) };
        assert!(eventually_some(is_ready, TIMEOUT).await.is_some(), "{name}");
    };
    for name in names {
        wait_for_ready(name, 0).await;
        wait_for(name, || has_retried_after_the_delay(&refusals, name)).await;
    }
    for name in names {
        gateway.stdout_of(&format!("routes pause {name}"));
    }
    for name in ["v091", "v10"] {
        wait_for_ready(name, BACKLOG).await;
    }
    let writer = gateway.get("routes/path").await;
    assert_eq!(writer["delivered"], 0, "{writer}");
}

async fn timeout_takes_the_commands_during_an_outage(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let (routes, names) = routes("timed", free_port(), "timeout = '1h'\n");
    for name in names {
        let queue = format!("timed.{name}");
        client.queue(&queue).await;
        client.put_numbers(&queue, BACKLOG).await;
    }
    let gateway = Gateway::run(&configuration(rabbit, &routes)).await;
    let are_acknowledged = || async {
        let queues = rabbit.ctl(&["list_queues", "name", "messages"]).await;
        let is_empty = |name: &&str| queues.contains(&format!("timed.{name}\t0"));
        names.iter().all(is_empty).then_some(())
    };
    assert!(eventually_some(are_acknowledged, TIMEOUT).await.is_some());
    assert!(gateway.stdout_of("check").contains("own time to live"));
}
