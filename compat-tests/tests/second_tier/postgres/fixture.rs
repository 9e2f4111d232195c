//! A gateway with a route from its MQTT listener to each of some tables.

use std::net::SocketAddr;

use weida_compat_tests::peers::postgres::{PASSWORD, Postgres, broker_table};
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, encode_string, packet, puback};
use weida_testkit::{Gateway, GatewayBuilder, TIMEOUT, eventually_some};

pub(crate) fn builder(tables: &str) -> GatewayBuilder {
    let config = base_config(&format!("[store]\nmin_free_disk = '0B'\n{tables}"));
    let builder = Gateway::builder().config(&config);
    builder.write("postgres.password", PASSWORD);
    builder
}

/// Configures a route for each name and its further keys. The route `NAME` reads `NAME/#`, and
/// writes to the table `NAME` unless the keys name another.
pub(super) fn routes(server: SocketAddr, routes: &[(&str, &str)]) -> GatewayBuilder {
    let mut tables = broker_table("db", server) + "reconnect.max = '500ms'\n";
    for (name, keys) in routes {
        tables += &format!(
            "[[route]]\nname = '{name}'\nfrom = {{ listener = 'mqtt', topic = '{name}/#' }}\n\
             retry.backoff_max = '500ms'\nto.broker = 'db'\n{keys}\n"
        );
        if !keys.contains("to.table") {
            tables += &format!("to.table = '{name}'\n");
        }
    }
    builder(&tables)
}

/// Publishes the payloads in one write, so that they share a batch, and awaits their `PUBACK`s.
pub(crate) async fn send(port: u16, topic: &str, payloads: &[impl AsRef<[u8]>]) {
    let mut client = Client::connect(port, "device").await;
    let numbered = payloads.iter().zip(1_u16..);
    let packets = numbered.clone().flat_map(|(payload, id)| {
        let body = [
            &encode_string(topic)[..],
            &id.to_be_bytes(),
            payload.as_ref(),
        ];
        packet(0x32, &body.concat())
    });
    client.send(&Vec::from_iter(packets)).await;
    for (_, id) in numbered {
        client.expect_bytes(&puback(id)).await;
    }
}

pub(crate) async fn expect_rows(db: &Postgres, query: &str, expected: &[&str]) {
    let has_rows = || async { (db.sql(query).await == expected).then_some(()) };
    if eventually_some(has_rows, TIMEOUT).await.is_none() {
        assert_eq!(db.sql(query).await, expected, "{query}");
    }
}

/// Waits until the status of a route contains `text`.
pub(super) async fn expect_status(gateway: &Gateway, route: &str, text: &str) {
    let page = format!("/api/v1/routes/{route}");
    gateway.wait_for_page(&page, text, TIMEOUT).await;
}

pub(super) async fn expect_count(gateway: &Gateway, route: &str, counter: &str, count: u64) {
    expect_status(gateway, route, &format!("\"{counter}\":{count},")).await;
}

/// Runs the first SQL block of `text`, and returns its first TOML block for that server.
pub(crate) async fn follow(text: &str, db: &Postgres) -> String {
    let block = |language| {
        text.split("```")
            .find_map(|block| block.strip_prefix(language))
            .unwrap()
    };
    db.sql(block("sql\n")).await;
    let url = format!("{}/postgres", db.address);
    block("toml\n").replace("postgres.example/plant?sslmode=require", &url)
}

pub(crate) fn recipe(title: &str) -> &'static str {
    let page = include_str!("../../../../docs/cookbook.md");
    page.split_once(&format!("## {title}\n")).unwrap().1
}
