//! A user's first attempt: `check --connect`, TLS, the guide and the recipes.

use weida_compat_tests::peers::postgres::{Postgres, broker_table};
use weida_testkit::{GatewayBuilder, TestCa, free_address, free_port, mosquitto};

use super::fixture::{builder, expect_rows, follow, recipe, routes, send};
use crate::http::harness::serve;

/// Returns the errors of a `check --connect` that must fail.
fn errors(gateway: &GatewayBuilder) -> String {
    let output = gateway.command("check --connect").output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test]
async fn check_suggests_the_sql_that_repairs_each_problem() {
    let db = Postgres::start("").await;
    let keys = "to.key = ['device']
        to.columns = { time = 'received_at', device = 'segments[1]', data = 'json' }";
    let gateway = routes(db.address, &[("t", keys)]);
    for (cause, suggestion) in [
        ("SELECT 1", "CREATE TABLE"),
        ("ALTER TABLE t DROP data", "ALTER TABLE"),
        ("ALTER TABLE t DROP CONSTRAINT t_pkey", "CREATE UNIQUE"),
        ("REVOKE ALL ON t FROM gateway", "GRANT INSERT"),
        (
            "ALTER TABLE t ADD id serial; REVOKE ALL ON t_id_seq FROM gateway",
            "GRANT USAGE",
        ),
        ("ALTER TABLE t ENABLE ROW LEVEL SECURITY", "CREATE POLICY"),
    ] {
        db.sql(cause).await;
        let text = errors(&gateway);
        let sql = &text[text.find(suggestion).expect(&text)..];
        db.sql(sql.split_once(';').unwrap().0).await;
        gateway.stdout_of("check --connect");
    }
    let row = gateway.stdout_of("routes test t --topic t/pump --message [21]");
    assert!(row.contains(r#""data":[21],"device":"pump""#), "{row}");
    let running = gateway.start().await;
    send(running.mqtt_port, "t/pump", &["[20]", "[21]"]).await;
    expect_rows(&db, "SELECT id, device, data -> 0 FROM t", &["1|pump|21"]).await;

    db.sql("TRUNCATE t; ALTER TABLE t ADD site text NOT NULL")
        .await;
    assert!(errors(&gateway).contains("needs a value for \"site\""));
    gateway.write("postgres.password", "a-wrong-password");
    assert!(errors(&gateway).contains("password authentication failed"));
}

#[tokio::test]
async fn check_fails_where_the_server_would_take_no_row() {
    let db = Postgres::start(
        "CREATE TABLE ruled (k int PRIMARY KEY, n int);
         CREATE RULE told AS ON INSERT TO ruled DO ALSO NOTIFY inserted;
         CREATE VIEW summed AS SELECT sum(n) AS n FROM ruled;
         CREATE TABLE parted (n int) PARTITION BY LIST (n);
         CREATE SEQUENCE ids; SELECT setval('ids', 2147483647);
         CREATE TABLE used (id int DEFAULT nextval('ids'), n int);
         CREATE TABLE timed (id serial, time timestamptz DEFAULT now(), n int, UNIQUE (n, time));
         CREATE VIEW doubled AS SELECT n * 2 AS twice, n FROM timed",
    )
    .await;
    let failing = [
        ("ruled", "to.key = 'k'"),
        ("summed", ""),
        ("parted", ""),
        ("used", ""),
    ];
    let text = errors(&routes(db.address, &failing));
    for (route, _) in failing {
        assert!(text.contains(&format!("route {route}: ")), "{text}");
    }

    let gateway = routes(db.address, &[("timed", ""), ("doubled", "")]);
    let report = gateway.stdout_of("check --connect");
    let (_, advice) = report.split_once("warning").expect(&report);
    db.sql(
        advice
            .split_once("run: ")
            .unwrap()
            .1
            .lines()
            .next()
            .unwrap(),
    )
    .await;
    assert!(!gateway.stdout_of("check --connect").contains("warning"));
    assert_eq!(db.sql("SELECT is_called FROM timed_id_seq").await, ["f"]);
}

#[tokio::test]
async fn sslmode_means_verified_tls() {
    let mut db = Postgres::start("CREATE TABLE t (n int)").await;
    let gateway = routes(db.address, &[("t", "")]);
    gateway.edit("/postgres'", "/postgres?sslmode=prefer'");
    assert!(errors(&gateway).contains("does not offer TLS"));
    let ca = TestCa::new().unwrap();
    db.enable_tls(&ca.server(&["127.0.0.1"]).unwrap()).await;
    assert!(errors(&gateway).contains("tls.ca_file"));
    gateway.write("ca.pem", ca.pem());
    gateway.edit("?sslmode=prefer'", "'\ntls.ca_file = 'ca.pem'");
    let running = gateway.start().await;
    send(running.mqtt_port, "t", &[r#"{"n": 1}"#]).await;
    expect_rows(&db, "SELECT n FROM t, pg_stat_ssl WHERE ssl", &["1"]).await;
}

#[tokio::test]
async fn required_channel_binding_is_used_and_sends_no_clear_password() {
    let mut db = Postgres::start("CREATE TABLE t (n int)").await;
    let ca = TestCa::new().unwrap();
    db.enable_tls(&ca.server(&["127.0.0.1"]).unwrap()).await;
    let gateway = routes(db.address, &[("t", "")]);
    gateway.write("ca.pem", ca.pem());
    let url = "/postgres?channel_binding=require'\ntls.ca_file = 'ca.pem'";
    gateway.edit("/postgres'", url);
    gateway.stdout_of("check --connect");

    db.sql("COPY (SELECT 1) TO PROGRAM 'cat; sed -i s/scram-sha-256/password/ pg_hba.conf'")
        .await;
    // This restarts the server.
    db.enable_tls(&ca.server(&["127.0.0.1"]).unwrap()).await;
    assert!(errors(&gateway).contains("channel binding"));
}

#[tokio::test]
async fn guide_and_recipes_store_a_reading() {
    // The pages must grant what they need.
    let db = Postgres::start("ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM gateway").await;
    let port = free_port();
    let folder = tempfile::tempdir().unwrap();
    let _mosquitto = mosquitto::start(folder.path(), port, mosquitto::ANONYMOUS).await;
    let guide = include_str!("../../../../docs/guides/protocols/postgres.md");
    for (text, topic, query) in [
        (guide, "plant/7", "SELECT temp FROM readings"),
        (
            recipe("Store MQTT messages in PostgreSQL"),
            "tele/7/SENSOR",
            "SELECT data -> 'temp' FROM messages WHERE device = '7'",
        ),
        (
            recipe("Keep the latest values in PostgreSQL"),
            "plant/7",
            "SELECT temp FROM latest WHERE device = '7'",
        ),
    ] {
        let config = follow(text, &db).await;
        let broker = format!("mqtt://127.0.0.1:{port}");
        let gateway = builder(&config.replace("mqtt://localhost", &broker));
        gateway.stdout_of("check --connect");
        let _running = gateway.start().await;
        send(port, topic, &[r#"{"device": "7", "temp": 21.5}"#]).await;
        expect_rows(&db, query, &["21.5"]).await;
    }
}

#[tokio::test]
async fn recipe_stores_each_element_of_a_polled_list() {
    let db = Postgres::start("ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM gateway").await;
    let list = r#"{"stations": [{"id": "a", "temp": 21.5}, {"id": "b", "temp": 3}]}"#;
    let (api, _server) = serve(None, move |_| (200, list.to_owned())).await;
    let config = follow(recipe("Poll a list into PostgreSQL"), &db).await;
    let config = config.replace("https://weather.example", &format!("http://{api}"));
    let _running = builder(&config).start().await;
    let query = "SELECT DISTINCT station, temp FROM stations ORDER BY station";
    expect_rows(&db, query, &["a|21.5", "b|3"]).await;
}

#[test]
fn columns_read_the_query_of_a_request() {
    let gateway = builder(&format!(
        "{}[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:0'\n\
         auth = ['anonymous']\n[[route]]\nname = 'r'\nfrom = {{ listener = 'web', topic = 'in' }}\n\
         to = {{ broker = 'db', table = 't', columns.device = 'query.id' }}",
        broker_table("db", free_address())
    ));
    let row = gateway.stdout_of("routes test r --topic in?id=7 --message 21");
    assert!(row.contains(r#"{"device":"7"}"#), "{row}");
}
