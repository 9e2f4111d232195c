//! What a message becomes in a table.

use weida_compat_tests::peers::postgres::{Postgres, broker_table};
use weida_testkit::TIMEOUT;

use super::fixture::{builder, expect_count, expect_rows, expect_status, routes, send};

#[tokio::test]
async fn values_keep_their_meaning() {
    const TIME: &str = r#""2024-01-01T12:00:00+02:00""#;
    let fitting = [
        ("int", "21.0", "21"),
        ("int", r#""21""#, "21"),
        ("bigint", "9223372036854775807", "9223372036854775807"),
        ("numeric", "18446744073709551615", "18446744073709551615"),
        ("bool", r#""ON""#, "t"),
        ("char(3)", r#""abc""#, "abc"),
        ("text", r#""'); \"\\""#, r#"'); "\"#),
        ("timestamptz", "1700000000.5", "2023-11-14 22:13:20.5+00"),
        ("timestamp", "1700000000", "2023-11-14 22:13:20"),
        ("timestamp", TIME, "2024-01-01 10:00:00"),
        ("time", TIME, "10:00:00"),
        ("date", r#""4 Mar 2026""#, "2026-03-04"),
        ("date", "1700000000", "2023-11-14"),
        ("timestamp[]", "[0]", r#"{"1970-01-01 00:00:00"}"#),
        ("int[]", "[[1.0], [null]]", "{{1},{NULL}}"),
        ("mood[]", r#"["good"]"#, "{good}"),
        ("jsonb", r#"{"a":[1]}"#, r#"{"a": [1]}"#),
        ("jsonb", r#""on""#, r#""on""#),
    ];
    let unfit = [
        ("int", "21.5"),
        ("smallint", "70000"),
        ("varchar(3)", r#""abcd""#),
        ("code", r#""abcd""#),
        ("mood", r#""bad""#),
        ("jsonb", r#""\u0000""#),
        ("timestamptz", "1700000000000"),
        ("timestamptz", r#""04.03.2026 05:06:07""#),
        ("timestamptz", r#""Wed Mar 04 2026 05:06:07 GMT+0100""#),
        ("date", "5644"),
        ("time", "49500"),
        ("daterange", r#""[04.03.2026,)""#),
    ];
    let all = unfit
        .into_iter()
        .chain(fitting.map(|(name, json, _)| (name, json)));
    let mut columns = String::new();
    let mut names = Vec::new();
    let mut payloads = Vec::new();
    for (number, (type_name, json)) in all.enumerate() {
        columns += &format!(", c{number} {type_name}");
        names.push(format!("c{number}"));
        payloads.push(format!(r#"{{"id": 0, "c{number}": {json}}}"#));
    }
    let db = Postgres::start(&format!(
        r#"CREATE TYPE mood AS ENUM ('good'); CREATE DOMAIN code AS varchar(3);
        CREATE TABLE typed (id int GENERATED ALWAYS AS IDENTITY {columns});
        CREATE SCHEMA "A b"; GRANT USAGE ON SCHEMA "A b" TO gateway;
        CREATE TABLE "A b"."x""y" ("Order" bytea, parts bytea[], unit text DEFAULT 'C',
            note text DEFAULT 'none', time timestamptz PRIMARY KEY)"#
    ))
    .await;
    let computed = r#"to.table = 'A b.x"y'
        [route.to.columns]
        Order = 'payload'
        parts = '[payload]'
        unit = 'headers.?unit'
        note = 'null'
        time = 'received_at'"#;
    let gateway = routes(db.address, &[("typed", ""), ("raw", computed)])
        .start()
        .await;

    send(gateway.mqtt_port, "typed", &payloads).await;
    let query = format!("SELECT concat({}) FROM typed ORDER BY id", names.join(","));
    expect_rows(&db, &query, &fitting.map(|(.., stored)| stored)).await;
    expect_count(&gateway, "typed", "dead_lettered", unfit.len() as u64).await;
    gateway
        .wait_for_page("/api/v1/deadletters", "milliseconds", TIMEOUT)
        .await;

    // The messages of a burst must not get the same time.
    send(gateway.mqtt_port, "raw", &[b"\0\xff"; 50]).await;
    let query = r#"SELECT "Order", parts[1], unit, note FROM "A b"."x""y""#;
    expect_rows(&db, query, &[r"\x00ff|\x00ff|C|"; 50]).await;
}

#[tokio::test]
async fn batch_with_a_key_equals_its_messages_one_by_one() {
    let db = Postgres::start(
        "CREATE TABLE latest (id serial, k int UNIQUE, a int NOT NULL, b text DEFAULT 'none')",
    )
    .await;
    let pooler = db.start_pooler().await;
    let gateway = routes(pooler.address, &[("latest", "to.key = ['k']")])
        .start()
        .await;
    let payloads = [
        r#"{"k": 2, "a": 1}"#,
        r#"{"k": 1, "a": 2}"#,
        r#"{"k": 1, "a": 3}"#,
        r#"{"k": 1, "b": "x"}"#,
        r#"{"k": 1}"#,
        r#"{"k": 3, "a": 4, "b": "y"}"#,
        r#"{"k": 3, "b": null}"#,
    ];
    send(gateway.mqtt_port, "latest", &payloads).await;
    expect_rows(
        &db,
        "TABLE latest ORDER BY id",
        &["1|2|1|none", "2|1|3|x", "3|3|4|"],
    )
    .await;
    let payloads = [
        r#"{"k": 1, "a": "1x"}"#,
        r#"{"k": 1, "a": 5}"#,
        r#"{"k": "01", "a": 6}"#,
        r#"{"a": 7}"#,
    ];
    send(gateway.mqtt_port, "latest", &payloads).await;
    expect_rows(&db, "SELECT a, b FROM latest WHERE k = 1", &["6|x"]).await;
    expect_count(&gateway, "latest", "dead_lettered", 2).await;
}

#[tokio::test]
async fn batch_of_differing_fields_equals_its_messages_one_by_one() {
    let columns = "(id serial, deviceId int UNIQUE, a int, b varchar(3) DEFAULT 0, \
                   c timestamp DEFAULT '2020-01-02 03:04', d time DEFAULT '05:06')";
    let tables = ["added", "added_alone", "latest", "latest_alone"];
    let create = tables.map(|name| format!("CREATE TABLE {name} {columns};"));
    let db = Postgres::start(&create.concat()).await;
    let key = "to.key = ['deviceId']";
    let keys = Vec::from_iter(tables.into_iter().zip(["", "", key, key]));
    let gateway = routes(db.address, &keys).start().await;
    let payloads = Vec::from_iter((0..64).map(|n| {
        let fields = [
            format!(r#","a":{n}"#),
            r#","b":"x""#.to_owned(),
            format!(r#","c":{n},"d":"07:08""#),
        ];
        let fields = (0..3)
            .filter(|bit| n >> bit & 1 == 1)
            .map(|bit| &*fields[bit]);
        let null = if n % 19 == 0 { r#","b":null"# } else { "" };
        let device = n % 27;
        format!(
            r#"{{"deviceId":{device}{}{null}}}"#,
            String::from_iter(fields)
        )
    }));
    for table in ["added", "latest"] {
        let alone = format!("{table}_alone");
        send(gateway.mqtt_port, table, &payloads).await;
        expect_count(
            &gateway,
            table,
            "delivered",
            if table == "added" { 27 } else { 64 },
        )
        .await;
        for (index, payload) in payloads.iter().enumerate() {
            send(gateway.mqtt_port, &alone, &[payload]).await;
            if table == "latest" || index < 27 {
                expect_count(&gateway, &alone, "delivered", index as u64 + 1).await;
            }
        }
        let query = |table: &str| format!("SELECT deviceId, a, b, c, d FROM {table} ORDER BY id");
        assert_eq!(db.sql(&query(table)).await, db.sql(&query(&alone)).await);
    }
}

#[tokio::test]
async fn only_an_index_that_the_message_fills_finds_duplicates() {
    let db = Postgres::start(
        "CREATE TABLE plain (id serial PRIMARY KEY, n int UNIQUE);
         CREATE TABLE unread (id serial PRIMARY KEY, n int UNIQUE);
         REVOKE SELECT ON unread FROM gateway;
         CREATE TABLE deferred (n int UNIQUE INITIALLY DEFERRED);
         CREATE TABLE parted (n int) PARTITION BY LIST (n);
         CREATE TABLE part PARTITION OF parted DEFAULT;
         CREATE UNIQUE INDEX ON part (abs(n));
         CREATE TABLE unfilled (id int PRIMARY KEY DEFAULT 1, n int UNIQUE)",
    )
    .await;
    let tables = ["unfilled", "plain", "unread", "deferred", "parted"];
    let gateway = routes(db.address, &tables.map(|name| (name, "")))
        .start()
        .await;
    let payloads = [1, 2, 1, 3, 3].map(|n| format!(r#"{{"n": {n}}}"#));
    for table in &tables[1..] {
        send(gateway.mqtt_port, table, &payloads).await;
        expect_rows(
            &db,
            &format!("SELECT n FROM {table} ORDER BY n"),
            &["1", "2", "3"],
        )
        .await;
        expect_count(&gateway, table, "duplicates_suppressed", 2).await;
        expect_count(&gateway, table, "delivered", 3).await;
    }
    send(gateway.mqtt_port, "unfilled", &payloads[..2]).await;
    expect_status(&gateway, "unfilled", "unfilled_pkey").await;
    expect_count(&gateway, "unfilled", "duplicates_suppressed", 0).await;

    assert!(!gateway.has_alarm("rows_skipped", "plain").await);
    send(gateway.mqtt_port, "plain", &[r#"{"n": 1}"#; 20]).await;
    gateway
        .wait_for_page("/api/v1/status", "rows_skipped", TIMEOUT)
        .await;
    gateway.assert_counters_balance().await;
}

#[tokio::test]
async fn skipped_row_that_differs_is_dead_lettered() {
    let columns = "k int, total numeric(5,1), doc json, place point, note text, time timestamptz";
    let db = Postgres::start(&format!(
        "CREATE TABLE plain ({columns}, PRIMARY KEY (k));
         CREATE FUNCTION shout() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN NEW.note = upper(NEW.note); RETURN NEW; END';
         CREATE TRIGGER shout BEFORE INSERT ON plain FOR EACH ROW EXECUTE FUNCTION shout();
         CREATE TABLE deferred ({columns}, UNIQUE (k) INITIALLY DEFERRED);
         CREATE TABLE partial ({columns});
         CREATE UNIQUE INDEX ON partial (abs(k)) WHERE k > 0;
         CREATE TABLE computed ({columns}, PRIMARY KEY (k));
         CREATE TABLE unread ({columns}, PRIMARY KEY (k));
         REVOKE SELECT ON unread FROM gateway"
    ))
    .await;
    let stamped = r#"transform = 'json.merge({"time": received_at})'"#;
    let computed = "to.columns = { k = 'json.k', total = 'json.?total', time = 'received_at' }";
    let tables = [
        ("plain", stamped),
        ("deferred", ""),
        ("partial", ""),
        ("computed", computed),
        ("unread", ""),
    ];
    let builder = routes(db.address, &tables);
    let report = builder.stdout_of("check --connect");
    assert_eq!(report.matches("GRANT SELECT").count(), 1, "{report}");
    let gateway = builder.start().await;
    let payloads = [
        r#"{"k": 1, "total": 10.04, "doc": {"a": 1, "b": 2}, "place": "(1,2)"}"#,
        r#"{"k": 2, "total": 5, "note": "changed by the trigger"}"#,
        r#"{"k": 1, "total": "10", "doc": {"b": 2, "a": 1.0}, "place": "1,2"}"#,
        r#"{"k": 1, "total": 11}"#,
        r#"{"k": 1}"#,
        r#"{"k": 2, "total": null}"#,
        r#"{"k": 3, "total": 7}"#,
    ];
    for (table, _) in tables {
        let differing = if table == "unread" { 0 } else { 2 };
        send(gateway.mqtt_port, table, &payloads).await;
        let query = format!("SELECT k, total FROM {table} ORDER BY k");
        expect_rows(&db, &query, &["1|10.0", "2|5.0", "3|7.0"]).await;
        expect_count(&gateway, table, "dead_lettered", differing).await;
        expect_count(&gateway, table, "duplicates_suppressed", 4 - differing).await;
        send(gateway.mqtt_port, table, &payloads[2..]).await;
        expect_count(&gateway, table, "dead_lettered", 2 * differing).await;
        expect_count(&gateway, table, "duplicates_suppressed", 9 - 2 * differing).await;
    }
    gateway
        .wait_for_page("/api/v1/deadletters", "other values", TIMEOUT)
        .await;
    gateway.assert_counters_balance().await;
}

#[tokio::test]
async fn changes_of_the_table_and_the_route_cost_no_message() {
    let db = Postgres::start("CREATE TABLE a (n int); CREATE TABLE b (temp int)").await;
    let mut gateway = routes(db.address, &[("a", ""), ("b", "to.columns.tmep = 'json'")])
        .start()
        .await;
    let changes = [
        ("SELECT 1", r#"{"n": 1}"#),
        ("ALTER TABLE a ALTER n TYPE bigint", r#"{"n": 3000000000}"#),
        ("ALTER TABLE a ALTER n TYPE numeric", r#"{"n": 1.5}"#),
        ("ALTER TABLE a ADD m int", r#"{"m": 1}"#),
        ("ALTER TABLE a DROP m", r#"{"n": 2}"#),
    ];
    for ((change, payload), count) in changes.into_iter().zip(1..) {
        db.sql(change).await;
        send(gateway.mqtt_port, "a", &[payload]).await;
        expect_count(&gateway, "a", "delivered", count).await;
    }
    // The route waits for a column that it has filled, until that is back or a reload runs.
    send(gateway.mqtt_port, "a", &[r#"{"n": 3, "m": 3}"#]).await;
    gateway
        .wait_for_page("/api/v1/status", "column_lost", TIMEOUT)
        .await;
    db.sql("ALTER TABLE a ADD m int").await;
    expect_rows(&db, "SELECT m FROM a WHERE n = 3", &["3"]).await;
    db.sql("ALTER TABLE a RENAME m TO other").await;
    send(gateway.mqtt_port, "a", &[r#"{"n": 4, "m": 4}"#]).await;
    expect_status(&gateway, "a", "renamed or dropped").await;
    gateway.stop().await;
    gateway.restart().await;
    expect_status(&gateway, "a", "renamed or dropped").await;
    send(gateway.mqtt_port, "b", &["21"]).await;
    expect_status(&gateway, "b", "has no column").await;
    gateway.reload_with("tmep", "temp").await;
    expect_rows(&db, "TABLE b", &["21"]).await;
    expect_rows(&db, "SELECT n, other FROM a WHERE n = 4", &["4|"]).await;
}

#[tokio::test]
async fn generated_key_finds_duplicates_and_a_long_name_its_column() {
    let long = "boiler_house_2_heat_exchanger_secondary_side_outlet_temperature_degree_c";
    let columns =
        format!("doc jsonb, {long} real, k int GENERATED ALWAYS AS ((doc->>'k')::int) STORED");
    let db = Postgres::start(&format!(
        "CREATE TABLE named (id serial PRIMARY KEY, {columns} UNIQUE);
         CREATE TABLE computed (id serial PRIMARY KEY, {columns});
         CREATE UNIQUE INDEX ON computed (abs(k))"
    ))
    .await;
    let tables = ["named", "computed"];
    let gateway = routes(db.address, &tables.map(|name| (name, "")))
        .start()
        .await;
    let payloads = [(1, 5), (1, 5), (2, 6), (2, 7)]
        .map(|(key, value)| format!(r#"{{"doc": {{"k": {key}}}, "{long}": {value}}}"#));
    for table in tables {
        send(gateway.mqtt_port, table, &payloads).await;
        expect_count(&gateway, table, "dead_lettered", 1).await;
        expect_count(&gateway, table, "duplicates_suppressed", 1).await;
        let query = format!("SELECT k, {long} FROM {table} ORDER BY k");
        assert_eq!(db.sql(&query).await, ["1|5", "2|6"]);
    }
}

#[tokio::test]
async fn update_that_a_trigger_suppresses_is_no_insert() {
    let db = Postgres::start(
        "CREATE TABLE latest (id serial, k int UNIQUE, a int NOT NULL, b int);
         CREATE TRIGGER quiet BEFORE UPDATE ON latest
         FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    )
    .await;
    let gateway = routes(db.address, &[("latest", "to.key = ['k']")])
        .start()
        .await;
    let payloads = [
        r#"{"k": 1, "a": 1, "b": 1}"#,
        r#"{"k": 1, "b": 1}"#,
        r#"{"k": 1, "a": 1}"#,
        r#"{"k": 2, "a": 2, "b": 2}"#,
    ];
    send(gateway.mqtt_port, "latest", &payloads).await;
    expect_count(&gateway, "latest", "delivered", 4).await;
    let rows = db.sql("TABLE latest ORDER BY id").await;
    assert_eq!(rows, ["1|1|1|1", "2|2|2|2"]);
}

#[tokio::test]
async fn stamp_of_the_writer_of_a_path_is_not_compared() {
    let db = Postgres::start("CREATE TABLE t (k int PRIMARY KEY, n int, at timestamptz)").await;
    let config = broker_table("db", db.address)
        + r#"[[route]]
        name = "in"
        from = { listener = "mqtt", topic = "t" }
        transform = 'json.merge({"at": received_at})'
        to = { weida = "/plant" }
        [[route]]
        name = "t"
        from = { weida = "/plant" }
        to = { broker = "db", table = "t" }"#;
    let gateway = builder(&config).start().await;
    send(gateway.mqtt_port, "t", &[r#"{"k": 1, "n": 1}"#]).await;
    expect_count(&gateway, "t", "delivered", 1).await;
    let payloads = [r#"{"k": 1, "n": 1}"#, r#"{"k": 1, "n": 2}"#];
    send(gateway.mqtt_port, "t", &payloads).await;
    expect_count(&gateway, "t", "duplicates_suppressed", 1).await;
    expect_count(&gateway, "t", "dead_lettered", 1).await;
}

#[tokio::test]
async fn merged_rows_give_the_table_and_the_dead_letters_of_single_ones() {
    let columns =
        "(k int PRIMARY KEY, a smallint NOT NULL, b varchar(3), c numeric(3,1) DEFAULT 9)";
    let db = Postgres::start(&format!(
        "CREATE TABLE merged {columns}; CREATE TABLE watched {columns};
         CREATE TABLE seen (k int); CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN INSERT INTO seen VALUES (NEW.k); RETURN NEW; END';
         CREATE TRIGGER note AFTER INSERT OR UPDATE ON watched FOR EACH ROW EXECUTE FUNCTION note()"
    ))
    .await;
    let tables = ["merged", "watched"];
    let keys = tables.map(|name| (name, "to.key = 'k'"));
    let gateway = routes(db.address, &keys).start().await;
    // Each of these fails, and the next message of its key would overwrite the cause.
    let unfit = [
        r#"{"k": 0, "a": 70000, "c": 1}"#,
        r#"{"k": 1, "a": null, "c": 2}"#,
        r#"{"k": 2, "b": "long", "c": 3}"#,
        r#"{"k": 3, "b": "x", "c": 100}"#,
    ];
    let mut payloads = Vec::new();
    for (key, payload) in unfit.into_iter().enumerate() {
        payloads.extend((0..24).map(|n| match n % 3 {
            0 => format!(r#"{{"k": {}, "a": {n}}}"#, n / 3 % 4),
            1 => format!(r#"{{"k": {}, "a": {n}, "b": "{n}"}}"#, n / 3 % 4),
            _ => format!(r#"{{"k": {}, "c": {n}}}"#, n / 3 % 4),
        }));
        payloads.push(payload.to_owned());
        payloads.push(format!(r#"{{"k": {key}, "a": 1, "b": "y", "c": 1}}"#));
    }
    let stored = (payloads.len() - unfit.len()) as u64;
    for table in tables {
        send(gateway.mqtt_port, table, &payloads).await;
        expect_count(&gateway, table, "dead_lettered", unfit.len() as u64).await;
        expect_count(&gateway, table, "delivered", stored).await;
    }
    let expected = db.sql("TABLE watched ORDER BY k").await;
    assert_eq!(db.sql("TABLE merged ORDER BY k").await, expected);
    // A row that shows an earlier one to be at fault is written twice.
    let has_seen_all = format!("SELECT count(*) >= {stored} FROM seen");
    assert_eq!(db.sql(&has_seen_all).await, ["t"]);
}
