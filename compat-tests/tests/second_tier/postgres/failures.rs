//! The failure classes of `docs/guides/delivery.md`, with the errors of a real server.

use std::net::SocketAddr;
use std::time::Duration;

use weida_compat_tests::peers::postgres::Postgres;
use weida_testkit::{Direction, TcpRelay};

use super::fixture::{expect_count, expect_rows, expect_status, routes, send};

const SCHEMA: &str = "CREATE TABLE t (id serial, n int CHECK (n >= 0), note text);
    CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN RAISE USING ERRCODE = TG_ARGV[0]; END'";
const NUMBERS: &str = "SELECT string_agg(n::text, '' ORDER BY id) FROM t";
const END_LOCK: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
const LOCKS: &str = "SELECT granted FROM pg_locks WHERE relation = 't'::regclass ORDER BY 1";

/// Runs `test` while another session has locked the table.
async fn with_lock(db: &Postgres, test: impl Future<Output = ()>) {
    let lock = db.psql.run(&["BEGIN; LOCK t; SELECT pg_sleep(600)"]);
    let (ended, ()) = tokio::join!(lock, async {
        expect_rows(db, LOCKS, &["t"]).await;
        test.await;
        db.sql(END_LOCK).await;
    });
    assert!(ended.is_err());
}

async fn waits_out_failures(db: &Postgres, address: SocketAddr) {
    let gateway = routes(address, &[("t", "")]).start().await;
    let payloads = [r#"{"n": 1}"#, r#"{"n": 2}"#, r#"{"n": 3}"#];
    let failures = [
        (
            "ALTER TABLE t RENAME TO u",
            "does not exist",
            "ALTER TABLE u RENAME TO t",
        ),
        (
            "REVOKE INSERT ON t FROM gateway",
            "permission denied",
            "GRANT INSERT ON t TO gateway",
        ),
        (
            "CREATE TRIGGER f BEFORE INSERT ON t EXECUTE FUNCTION fail('disk_full')",
            "53100",
            "DROP TRIGGER f ON t",
        ),
        (
            "ALTER TABLE t ADD CONSTRAINT too_strict CHECK (n > 9) NOT VALID",
            "23514",
            "ALTER TABLE t DROP CONSTRAINT too_strict",
        ),
        (
            "SELECT setval('t_id_seq', 2147483647)",
            "maximum value",
            "SELECT setval('t_id_seq', 1)",
        ),
        (
            "ALTER SYSTEM SET default_transaction_read_only = on",
            "read-only",
            "ALTER SYSTEM RESET ALL",
        ),
    ];
    let apply = async |sql: &str| {
        db.sql(sql).await;
        db.sql("SELECT pg_reload_conf()").await;
        let is_read_only = if sql.ends_with("= on") { "on" } else { "off" };
        expect_rows(db, "SHOW transaction_read_only", &[is_read_only]).await;
    };
    for (cause, words, repair) in failures {
        apply(cause).await;
        send(gateway.mqtt_port, "t/a", &payloads).await;
        expect_status(&gateway, "t", words).await;
        apply(repair).await;
        expect_rows(db, NUMBERS, &["123"]).await;
        db.sql("DELETE FROM t").await;
    }
    let locked = async {
        send(gateway.mqtt_port, "t/a", &payloads).await;
        expect_status(&gateway, "t", "lock timeout").await;
    };
    with_lock(db, Box::pin(locked)).await;
    expect_rows(db, NUMBERS, &["123"]).await;

    // A row that breaks a constraint is at fault if a later one is stored.
    expect_count(&gateway, "t", "dead_lettered", 0).await;
    let rows = [r#"{"n": -5}"#, r#"{"n": 4}"#];
    send(gateway.mqtt_port, "t/b", &rows).await;
    expect_rows(db, NUMBERS, &["1234"]).await;
    expect_count(&gateway, "t", "dead_lettered", 1).await;
}

#[tokio::test]
async fn route_waits_out_failures_of_the_server() {
    let db = Postgres::start(SCHEMA).await;
    Box::pin(waits_out_failures(&db, db.address)).await;
}

#[tokio::test]
async fn route_waits_out_failures_behind_pgbouncer() {
    let db = Postgres::start(SCHEMA).await;
    let pooler = db.start_pooler().await;
    Box::pin(waits_out_failures(&db, pooler.address)).await;
}

#[tokio::test]
async fn later_rows_show_whether_a_limit_concerns_the_table_or_a_row() {
    let db = Postgres::start(
        "CREATE SEQUENCE ids START 2147483648;
         CREATE TABLE t (id int DEFAULT nextval('ids'), n smallint, note text);
         CREATE INDEX ON t (note)",
    )
    .await;
    let gateway = routes(db.address, &[("t", "")]).start().await;
    send(gateway.mqtt_port, "t", &[r#"{"n": 1}"#, r#"{"n": 2}"#]).await;
    expect_status(&gateway, "t", "22003").await;
    db.sql("ALTER TABLE t ALTER id TYPE bigint").await;
    expect_rows(&db, NUMBERS, &["12"]).await;
    expect_count(&gateway, "t", "dead_lettered", 0).await;

    let random = "SELECT string_agg(md5(n::text), '') FROM generate_series(1, 400) n";
    let too_long = format!(r#"{{"note": "{}"}}"#, db.sql(random).await[0]);
    let payloads = [&too_long, r#"{"n": 70000}"#, r#"{"n": 3}"#];
    send(gateway.mqtt_port, "t", &payloads).await;
    expect_rows(&db, NUMBERS, &["123"]).await;
    expect_count(&gateway, "t", "dead_lettered", 2).await;
}

#[tokio::test]
async fn abandoned_batch_does_not_commit_later() {
    let db = Postgres::start(SCHEMA).await;
    let mut gateway = routes(db.address, &[("t", "")]).start().await;
    let locked = async {
        send(gateway.mqtt_port, "t", &[r#"{"n": 1}"#]).await;
        expect_rows(&db, LOCKS, &["f", "t"]).await;
        gateway.process.kill().unwrap();
    };
    with_lock(&db, Box::pin(locked)).await;
    expect_rows(&db, LOCKS, &[]).await;
    assert_eq!(db.sql(NUMBERS).await, [""]);
    gateway.restart().await;
    expect_rows(&db, NUMBERS, &["1"]).await;
}

#[tokio::test]
async fn backlog_crosses_a_slow_line_once_and_in_parts() {
    let db = Postgres::start(SCHEMA).await;
    let pooler = db.start_pooler().await;
    let cross = async |address, n: u8| {
        let line = TcpRelay::start(address, 0).await.unwrap();
        line.faults(|faults| {
            faults.line_rate = Some(16_000);
            faults.delay = Duration::from_millis(40);
        });
        let gateway = routes(line.addr(), &[("t", "")]).start().await;
        // The last one takes longer than `lock_timeout`.
        let sizes = [1000; 60].into_iter().chain([60_000]);
        let payload = |bytes| format!(r#"{{"n": {n}, "note": "{}"}}"#, "x".repeat(bytes));
        send(gateway.mqtt_port, "t", &Vec::from_iter(sizes.map(payload))).await;
        expect_count(&gateway, "t", "delivered", 61).await;
        let query = format!(
            "SELECT count(*), count(DISTINCT xmin::text) BETWEEN 3 AND 15 FROM t WHERE n = {n}"
        );
        assert_eq!(db.sql(&query).await, ["61|t"]);
        assert_eq!(line.accepted(), 1);
        assert!(line.forwarded(Direction::Up) < 140_000);
    };
    tokio::join!(
        Box::pin(cross(db.address, 1)),
        Box::pin(cross(pooler.address, 2))
    );
}
