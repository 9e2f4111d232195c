//! One table of times for every place that reads one, and the values that Debezium sends.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use weida_compat_tests::peers::postgres::{Postgres, broker_table};

use super::fixture::{builder, expect_count, expect_rows, follow, recipe, send};
use crate::http::harness::serve;

/// 2026-03-04T05:06:07Z in milliseconds.
const TIME: i64 = 1_772_600_767_000;

#[tokio::test]
async fn expressions_postgres_and_line_protocol_agree_on_times() {
    let times = [
        (json!("2026-03-04T05:06:07Z"), Some(TIME)),
        (json!("2026-03-04T06:06:07.75+01:00"), Some(TIME + 750)),
        (json!("2026-03-04T06:06:07+0100"), Some(TIME)),
        (json!("2026-03-04T06:06:07+01"), Some(TIME)),
        (json!("2026-03-04 01:36:07 -0330"), Some(TIME)),
        (json!("2026-03-04 05:06:07 UTC"), Some(TIME)),
        (json!("2026-03-04T05:06:07 GMT"), Some(TIME)),
        (json!("2026-03-04T05:06Z"), Some(TIME - 7000)),
        (json!(1_772_600_767), Some(TIME)),
        (json!(1_772_600_767.25), Some(TIME + 250)),
        (json!(TIME), None),
        (json!("2026-03-04 13:06:07 CST"), None),
        (json!("2026-03-04 10:36:07 IST"), None),
        (json!("2026-03-04 06:06:07 GMT+0100"), None),
        (json!("26-03-04T05:06:07Z"), None),
        (json!("04.03.2026 05:06:07Z"), None),
        (json!("2026-02-30T05:06:07Z"), None),
    ];
    let db = Postgres::start(
        "CREATE TABLE stored (id int, time timestamptz); CREATE TABLE computed (LIKE stored)",
    )
    .await;
    let lines = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&lines);
    let (influx, _server) = serve(None, move |request| {
        let body = request.body().lines();
        received.lock().unwrap().extend(body.map(str::to_owned));
        (204, String::new())
    })
    .await;
    let routes = [
        ("stored", "to = { broker = 'db', table = 'stored' }"),
        (
            "computed",
            "to.broker = 'db'\nto.table = 'computed'\n\
             to.columns = { id = 'json.id', time = 'timestamp(json.time)' }",
        ),
        (
            "points",
            "transform = 'json.id'\nto.broker = 'influx'\nto.path = '/write?precision=ms'\n\
             to.batch = { format = 'influx', tags = {}, time = '{json.time}' }",
        ),
    ];
    let mut config = broker_table("db", db.address);
    config += &format!("[[broker]]\nname = 'influx'\nurl = 'http://{influx}'\n");
    for (name, keys) in routes {
        config += &format!(
            "[[route]]\nname = '{name}'\nfrom = {{ listener = 'mqtt', topic = '{name}' }}\n{keys}\n"
        );
    }
    let gateway = builder(&config).start().await;

    let mut payloads = Vec::new();
    let mut expected = Vec::new();
    for (id, (time, millis)) in times.iter().enumerate() {
        payloads.push(json!({ "id": id, "time": time }).to_string());
        expected.extend(millis.map(|millis| format!("points value={id} {millis}")));
    }
    for (name, _) in routes {
        send(gateway.mqtt_port, name, &payloads).await;
        let rejected = times.len() - expected.len();
        expect_count(&gateway, name, "dead_lettered", rejected as u64).await;
        expect_count(&gateway, name, "delivered", expected.len() as u64).await;
    }
    assert_eq!(*lines.lock().unwrap(), expected);
    for table in ["stored", "computed"] {
        let query = format!(
            "SELECT format('points value=%s %s', id, (extract(epoch FROM time) * 1000)::int8) \
             FROM {table} ORDER BY id"
        );
        assert_eq!(db.sql(&query).await, expected, "{table}");
    }
}

#[tokio::test]
async fn debezium_recipe_copies_each_common_type() {
    // The type, its value in a change event with the recipe's settings, and the source's value.
    let columns = [
        ("smallint", json!(-7), "-7"),
        ("bigint", json!(i64::MAX), "9223372036854775807"),
        ("real", json!(21.3), "21.3"),
        ("double precision", json!(0.1), "0.1"),
        (
            "numeric(30,2)",
            json!("89441000301234567891.05"),
            "89441000301234567891.05",
        ),
        ("boolean", json!(true), "t"),
        ("varchar(9)", json!("a\\b \"ü\""), "a\\b \"ü\""),
        ("date", json!("1985-06-15Z"), "1985-06-15"),
        ("time", json!("13:45:00.123456Z"), "13:45:00.123456"),
        ("timetz", json!("11:45:00Z"), "13:45:00+02"),
        (
            "timestamp",
            json!("2026-03-04T05:06:07.123456Z"),
            "2026-03-04 05:06:07.123456",
        ),
        (
            "timestamptz",
            json!("2026-03-04T05:06:07.500000Z"),
            "2026-03-04 06:06:07.5+01",
        ),
        (
            "interval",
            json!("P1Y2M3DT4H5M6.78S"),
            "1 year 2 mons 3 days 04:05:06.78",
        ),
        (
            "uuid",
            json!("0e984725-c51c-4bf4-9960-e1c80e27aba0"),
            "0e984725c51c4bf49960e1c80e27aba0",
        ),
        ("jsonb", json!(r#"{"a": [1, null]}"#), r#"{"a":[1,null]}"#),
        ("inet", json!("192.0.2.7"), "192.0.2.7"),
        ("text[]", json!(["a,b", null]), r#"{"a,b",NULL}"#),
    ];
    let db = Postgres::start("").await;
    let config = follow(recipe("Copy a table from Debezium to PostgreSQL"), &db).await;
    let mut row = json!({ "id": 1, "name": "Ann", "photo": "AP9c" });
    let mut differences = Vec::new();
    for (number, (type_name, sent, source)) in columns.into_iter().enumerate() {
        db.sql(&format!("ALTER TABLE customers ADD c{number} {type_name}"))
            .await;
        row[format!("c{number}")] = sent;
        // Two values of `timetz` are equal only in the same zone.
        let zone = if type_name == "timetz" {
            "AT TIME ZONE 'UTC'"
        } else {
            ""
        };
        differences.push(format!(
            "CASE WHEN c{number} IS DISTINCT FROM ('{source}'::{type_name} {zone}) \
             THEN '{type_name}' END"
        ));
    }
    let (_kafka, rest) = config.split_once("\n\n").unwrap();
    let source = r#"broker = "kafka", topic = "shop.public.customers""#;
    let config = rest.replace(source, "listener = 'mqtt', topic = 'changes'");
    let gateway = builder(&config).start().await;
    let without_photo = json!({ "id": 2, "name": "Bo", "photo": Value::Null });
    let events = [row, without_photo].map(|row| json!({ "op": "c", "after": row }).to_string());
    send(gateway.mqtt_port, "changes", &events).await;

    let query = "SELECT id, name, photo, deleted FROM customers ORDER BY id";
    expect_rows(&db, query, &[r"1|Ann|\x00ff5c|f", "2|Bo||f"]).await;
    let differences = differences.join(", ");
    let query = format!("SELECT concat_ws(', ', id, {differences}) FROM customers WHERE id = 1");
    assert_eq!(db.sql(&query).await, ["1"]);
}
