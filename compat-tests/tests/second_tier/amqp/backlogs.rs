//! Where the backlog of a queue waits while the destination takes nothing.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{Gateway, eventually_some, free_port};

use crate::amqp::fidelity::{configuration, route};
use crate::amqp::harness::TIMEOUT;

const BACKLOG: usize = 20;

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
    let hook = "broker = 'hook', path = '/'";
    let routes = [
        format!("[[broker]]\nname = 'hook'\nurl = 'http://127.0.0.1:{port}'\n"),
        route("v091", &from("v091", "v091"), hook) + keys,
        route("v10", &from("v10", "v10"), hook) + keys,
        route("path", &from("v091", "path"), "weida = '/p'"),
        route("reader", "weida = '/p'", hook) + keys,
    ];
    (routes.concat(), ["v091", "v10", "path"])
}

async fn answer_404(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let response = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        if stream
            .read(&mut [0; 4096])
            .await
            .is_ok_and(|bytes| bytes > 0)
        {
            let _: Result<(), _> = stream.write_all(response).await;
        }
    }
}

async fn pause_returns_what_a_webhook_has_refused(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (routes, names) = routes("refused", listener.local_addr().unwrap().port(), "");
    let mut server = JoinSet::new();
    server.spawn(answer_404(listener));
    for name in names {
        let queue = format!("refused.{name}");
        client.queue(&queue).await;
        client.put_numbers(&queue, BACKLOG).await;
    }
    let gateway = Gateway::run(&configuration(rabbit, &routes)).await;
    let wait_for = async |name: &str, count: usize| {
        let queue = format!("refused.{name}");
        let is_ready = || async { (client.ready(&queue).await as usize == count).then_some(()) };
        assert!(eventually_some(is_ready, TIMEOUT).await.is_some(), "{name}");
    };
    for name in names {
        wait_for(name, 0).await;
    }
    // A topic that holds up others is spooled after a second.
    sleep(Duration::from_secs(3)).await;
    for name in names {
        gateway.stdout_of(&format!("routes pause {name}"));
    }
    for name in ["v091", "v10"] {
        wait_for(name, BACKLOG).await;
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
