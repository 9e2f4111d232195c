//! The gateway in place of `zmq_proxy`, with default settings, between libzmq applications.

use weida_compat_tests::zmq_config::{endpoint, listener, route, start};
use weida_compat_tests::{python, script};
use weida_testkit::{Gateway, Process, TIMEOUT, free_port};

/// Runs a check of `zmq_proxy.py` with the endpoints of these listeners, followed by `more`.
async fn run_check(check: &str, listeners: &[(&Gateway, &str)], more: &[String]) {
    let mut builder = Process::builder(python())
        .arg(script("zmq_proxy.py"))
        .arg(check);
    for (gateway, name) in listeners {
        builder = builder.arg(endpoint(gateway, name).await);
    }
    let mut process = builder.args(more).spawn().await.unwrap();
    let status = process.wait(TIMEOUT * 4).await.unwrap();
    let is_success = status.is_some_and(|status| status.success());
    assert!(is_success, "{check}: {}", process.stderr().join("\n"));
}

/// Starts a gateway with a route `r` from the listener `in` to the listener `out`.
async fn proxy(from: &str, to: &str) -> Gateway {
    start(&[
        listener("in", from),
        listener("out", to),
        route("r", "in", "out"),
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_reaches_a_subscriber_beside_a_stalled_one() {
    let only = proxy("sub", "pub").await;
    run_check("burst", &[(&only, "in"), (&only, "out")], &[]).await;

    let near = start(&[listener("in", "sub"), route("r", "in", "/feed")]).await;
    let feed = format!("{}/feed", near.weida);
    let far = start(&[listener("out", "pub"), route("r", &feed, "out")]).await;
    run_check("burst", &[(&near, "in"), (&far, "out")], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pushed_feed_keeps_its_order_and_waits_for_no_subscriber() {
    let far = start(&[listener("out", "pub"), route("r", "/feed", "out")]).await;
    let feed = format!("{}/feed", far.weida);
    let near = start(&[listener("in", "sub"), route("r", "in", &feed)]).await;
    let listeners = [(&near, "in"), (&far, "out")];
    run_check("unsubscribed", &listeners, &[]).await;
    run_check("burst", &listeners, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_worker_loses_no_jobs() {
    let check = async |name, from, to| {
        let gateway = proxy(from, to).await;
        run_check(name, &[(&gateway, "in"), (&gateway, "out")], &[]).await;
    };
    tokio::join!(
        check("busy_pull", "pull", "push"),
        check("busy_router", "router", "dealer")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_message_is_counted_and_costs_no_others() {
    let gateway = proxy("pull", "push").await;
    run_check("oversized", &[(&gateway, "in"), (&gateway, "out")], &[]).await;
    let logged = gateway.process.wait_for_line("max_message_bytes", TIMEOUT);
    assert!(logged.await.is_some());
    let series = r#"weida_gateway_route_dead_lettered_total{route="r",cause="too_large"}"#;
    gateway.wait_for_metric(series, 2.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dealer_and_router_exchange_any_messages() {
    let gateway = proxy("router", "dealer").await;
    run_check("conversation", &[(&gateway, "in"), (&gateway, "out")], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_map_to_topic_payload_and_header() {
    let from = "socket = 'in', frames = ['{topic}', '{payload:hex}', '{meta.sequence:u32le}'], \
                topic_separator = '/'";
    let to = "socket = 'out', frames = '{topic} {meta.sequence} {payload}', topic = 'btc.{topic}'";
    let gateway = start(&[
        listener("in", "sub"),
        listener("out", "pub"),
        route("r", from, to),
    ])
    .await;
    run_check("bitcoind", &[(&gateway, "in"), (&gateway, "out")], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jupyter_kernel_works_across_two_gateways() {
    const CHANNELS: [&str; 5] = ["shell", "control", "stdin", "hb", "iopub"];
    let ports = CHANNELS.map(|_| free_port().to_string());
    let mut far_tables = Vec::new();
    for (name, port) in CHANNELS.iter().zip(&ports) {
        let (keys, routes) = match *name {
            "iopub" => ("pattern = 'sub'", route(name, name, "/iopub")),
            _ => (
                "pattern = 'dealer'\nzmq.routing_id = 'gateway'",
                route(name, &format!("/{name}"), name),
            ),
        };
        far_tables.push(format!(
            "[[broker]]\nname = '{name}'\nurl = 'tcp://127.0.0.1:{port}'\n{keys}\n{routes}"
        ));
    }
    let far = start(&far_tables).await;
    let near = start(&CHANNELS.map(|name| match name {
        "iopub" => listener(name, "pub") + &route(name, &format!("{}/iopub", far.weida), name),
        _ => listener(name, "router") + &route(name, name, &format!("{}/{name}", far.weida)),
    }))
    .await;
    let more = [&ports[..], std::slice::from_ref(&far.admin)].concat();
    run_check("jupyter", &CHANNELS.map(|name| (&near, name)), &more).await;
}
