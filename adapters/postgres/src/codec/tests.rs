//! `compat-tests/tests/second_tier/postgres` runs the statements on a real server.

use serde_json::{Value, json};
use tokio::time::Instant;
use weida_engine::adapter::ValueKeys as _;
use weida_engine::{Envelope, Route, Template, Topic, WEIDA};
use weida_time::TimeError;

use super::comparison::Comparison;
use super::row::{Row, RowError, RowKey};
use super::statement::statements;
use super::table::{Column, Mismatch, Table};
use super::time_text::UnclearTime;
use super::value::{ValueError, from_json};
use crate::config::tests::sink;
use crate::state::filled_columns::FilledColumns;

fn convert(kind: &str, json: &str) -> Result<String, ValueError> {
    let column = json!({ "kind": kind.trim_end_matches("[]"), "is_array": kind.ends_with("[]") });
    let column: Column = serde_json::from_value(column).unwrap();
    from_json(json, &column).map(|text| text.unwrap().into_owned())
}

/// Returns a table that has a unique index on each of the `indexed` columns.
fn table(indexed: &[&str]) -> Table {
    let index = |name| {
        json!({
            "name": name, "columns": [name], "inputs": [name],
            "is_unique": true, "is_immediate": true, "is_plain": true,
        })
    };
    let table = json!({
        "indexes": Value::from_iter(indexed.iter().map(index)),
        "columns": [
            { "name": "id", "is_serial": true, "has_default": true },
            { "name": "a", "privileges": ["SELECT"] },
            { "name": "b" },
            { "name": "unit", "has_default": true },
            { "name": "twice", "is_generated": true },
        ],
    });
    serde_json::from_value(table).unwrap()
}

fn row(payload: &'static str, key: &[String]) -> Result<Row, RowError> {
    row_of(&table(&[]), payload, key)
}

fn row_of(table: &Table, payload: &'static str, key: &[String]) -> Result<Row, RowError> {
    let route = Route::new("r".into(), Template::parse("t", &WEIDA).unwrap());
    let envelope = Envelope::new(Topic::new(&WEIDA, "t"), payload.into(), Instant::now());
    Row::new(&envelope, &route, table, key)
}

#[test]
fn messages_for_one_row_have_one_key() {
    let route = Route::new("r".into(), Template::parse("t", &WEIDA).unwrap());
    let columns = RowKey(vec!["site".to_owned(), "id".to_owned()]);
    for (payload, expected) in [
        (r#"{"site": "a", "id": 70, "b": 1}"#, Some("a 70")),
        (r#"{"id": "70", "site": "\u0061"}"#, Some("a 70")),
        (r#"{"SITE": "a", "id": 70.0, "ID": 8}"#, Some("a 70")),
        (r#"{"site": "a", "id": null}"#, None),
        (r#"{"id": 70}"#, None),
        ("70", None),
    ] {
        let envelope = Envelope::new(Topic::new(&WEIDA, "t"), payload.into(), Instant::now());
        let key = columns.key(&route, &envelope).map(|parts| parts.join(" "));
        assert_eq!(key.as_deref(), expected, "{payload}");
    }
}

#[test]
fn field_is_lost_when_its_column_is_renamed_or_dropped() {
    let mut filled = FilledColumns::default();
    filled.record("a");
    assert!(filled.lost_in(&table(&[])).is_empty());
    let mut new = table(&[]);
    new.columns[1].name = "renamed".into();
    new.columns.truncate(3);
    new.lost_columns = filled.lost_in(&new);
    assert_eq!(new.lost_columns, ["a"]);
    filled.accept_loss();
    assert!(filled.lost_in(&new).is_empty());
    for (payload, is_lost) in [(r#"{"b":1,"A":1}"#, true), (r#"{"b":1,"c":1}"#, false)] {
        assert_eq!(row_of(&new, payload, &[]).unwrap().has_lost_field, is_lost);
    }
    assert!(row_of(&new, r#"{"a":1}"#, &[]).unwrap().has_lost_field);
    let never_filled = row_of(&new, r#"{"c":1}"#, &[]);
    assert!(matches!(never_filled, Err(RowError::Empty(_))));
}

#[test]
fn whole_numbers_fit_an_integer_exactly() {
    for (json, expected) in [
        ("21.0", "21"),
        ("-2.10e1", "-21"),
        ("2100E-2", "21"),
        ("0.05e+3", "50"),
        ("-0.0", "0"),
        ("9007199254740993.0", "9007199254740993"),
        ("-9223372036854775808", "-9223372036854775808"),
    ] {
        assert_eq!(convert("int8out", json).unwrap(), expected);
    }
    for json in [
        "21.5",
        "-1e-1",
        "1e-9",
        "1e999999999999",
        "9223372036854775808",
    ] {
        assert_eq!(
            convert("int8out", json),
            Err(ValueError::NotWhole),
            "{json}"
        );
    }
}

#[test]
fn times_are_unix_seconds_up_to_the_year_9999() {
    let time = |json| convert("timestamptz_out", json);
    assert_eq!(
        time("1700000000.000001").unwrap(),
        "2023-11-14 22:13:20.000001 UTC"
    );
    assert_eq!(time("-0.5").unwrap(), "1969-12-31 23:59:59.500 UTC");
    assert_eq!(time("253402300799").unwrap(), "9999-12-31 23:59:59 UTC");
    for json in [
        "253402300800",
        "1e999",
        r#""1700000000000""#,
        r#""10000-01-01""#,
    ] {
        assert_eq!(time(json), Err(TimeError::TooLate.into()), "{json}");
    }
    assert_eq!(time("-1e999"), Err(TimeError::TooEarly.into()));
}

#[test]
fn number_is_no_date_or_time_of_day_unless_its_unit_is_clear() {
    let date = convert("date_out", "1700000000");
    assert_eq!(date.unwrap(), "2023-11-14 22:13:20 UTC");
    for json in ["5644", "-5644", "20260304", "1700000000000"] {
        assert_eq!(
            convert("date_out", json),
            Err(ValueError::NumberAsDate),
            "{json}"
        );
    }
    assert_eq!(
        convert("date_out[]", "[5644]"),
        Err(ValueError::NumberAsDate)
    );
    for json in ["49500", "1700000000"] {
        assert_eq!(
            convert("time_out", json),
            Err(ValueError::NumberAsTimeOfDay)
        );
    }
}

#[test]
fn whole_number_beyond_64_bits_keeps_its_digits_in_jsonb() {
    for json in ["89441000301234567891", r#"{"sim":[-89441000301234567891]}"#] {
        assert_eq!(convert("jsonb_out", json).unwrap(), json);
    }
}

#[test]
fn escaped_zero_byte_does_not_fit_jsonb() {
    for (type_name, json, fits) in [
        ("jsonb", r#"{"a": "x\u0000"}"#, false),
        ("jsonb", r#"["\\\u0000"]"#, false),
        ("jsonb", r#"["\\u0000"]"#, true),
        ("json", r#"{"a": "x\u0000"}"#, true),
    ] {
        let column = json!({ "kind": "Json", "type_name": type_name });
        let column: Column = serde_json::from_value(column).unwrap();
        let expected = (!fits).then_some(ValueError::NulInJsonb);
        assert_eq!(from_json(json, &column).err(), expected, "{json}");
    }
}

#[test]
fn numbers_in_text_fit_unless_they_may_be_dates() {
    for (kind, text, expected) in [
        ("int4out", "-20.00", "-20"),
        ("int4out", "200", "200"),
        ("int4out", "21.50", "21.50"),
        ("timestamptz_out", "1700000000", "2023-11-14 22:13:20 UTC"),
        ("date_out", "1700000000.5", "2023-11-14 22:13:20.500 UTC"),
        ("date_out", "2026-01-01", "2026-01-01"),
        ("timestamptz_out", "20260101", "20260101"),
        ("timestamptz_out", "202601011200", "202601011200"),
    ] {
        assert_eq!(convert(kind, &format!("{text:?}")).unwrap(), expected);
    }
}

#[test]
fn no_time_is_left_to_a_guess_of_the_server() {
    let problem = |kind, text: &str| convert(kind, &format!("{text:?}")).err();
    for text in [
        "04.03.2026 05:06:07",
        "4/3/26",
        " 04-03-2026T05:06",
        "04. 03. 2026",
        "040326",
        "05:06:07.5 +01 04.03.2026",
        "Wed, 04/03/2026 05:06 America/Marigot",
    ] {
        for kind in ["timestamptz_out", "date_out"] {
            assert_eq!(
                problem(kind, text),
                Some(UnclearTime::YearNotFirst.into()),
                "{text}"
            );
        }
    }
    for text in [
        "Wed Mar 04 2026 05:06:07 GMT+0100",
        "2026-03-04 05:06 utc-1",
        "2026-03-04 05:06 CET+01:00",
        "2026-03-04T05:06:07Z+01:00",
    ] {
        let expected = Some(UnclearTime::OffsetAfterName.into());
        assert_eq!(problem("timestamptz_out", text), expected, "{text}");
    }
    for (kind, text, is_clear) in [
        ("timestamptz_out", "2026/03/04 05:06:07 +01", true),
        ("timestamptz_out", "Wed, 04 Mar 2026 05:06:07 GMT", true),
        ("timestamptz_out", "04/Mar/2026", true),
        ("timestamptz_out", "04-Mar-2026 5:06 PM -05", true),
        (
            "timestamptz_out",
            "2026-03-04 05:06 America/Port-au-Prince",
            true,
        ),
        ("timestamptz_out", "-infinity", true),
        ("timestamptz_out", "2026-03-04 05:06 Etc/GMT+1", true),
        ("timestamptz_out", "now", true),
        ("timestamptz_out", "Wed Mar 04 09:06:07 CST 2026", false),
        ("timestamptz_out", "2026-03-04 10:36:07ist", false),
        ("timestamptz_out", "2026-03-04 05:06 CET", true),
        ("timestamptz_out", "2026-03-04 05:06 Brazil/East", true),
        ("timetz_out", "05:06 BST", false),
        ("timestamptz_out[]", "{2026-03-04,04.03.2026}", false),
        ("time_out", "050607", true),
        ("time_out", "5:06 PM", true),
        ("time_out", "05:06 UTC+1", false),
        ("TimeRange", "[2026-03-04 05:06,)", true),
        ("TimeRange", "[2026-03-04,05.03.2026)", false),
        ("textout", "04.03.2026 GMT+1", true),
    ] {
        assert_eq!(problem(kind, text).is_none(), is_clear, "{text}");
    }
}

#[test]
fn zero_bytes_after_json_or_a_number_are_ignored() {
    assert_eq!(row("{\"a\": 1}\r\n\0", &[]).unwrap().value(1), Some("1"));
    assert_eq!(convert("float4out", r#""21.5\u0000""#).unwrap(), "21.5");
    assert_eq!(convert("jsonb_out", r#""{}\u0000""#).unwrap(), "{}");
    assert_eq!(convert("textout", r#""a\u0000""#), Err(ValueError::Nul));
}

#[test]
fn error_has_the_reason_of_the_parser() {
    for (payload, reason) in [
        (r#"{"a": 1,}"#, "trailing comma at line 1 column 9"),
        ("a=1", "expected value"),
        ("21", "not a JSON object"),
    ] {
        let error = row(payload, &[]).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn long_name_finds_the_column_that_the_server_has_cut() {
    let table = json!({ "max_name_bytes": 4, "columns": [{ "name": "temp" }, { "name": "tür" }] });
    let mut table: Table = serde_json::from_value(table).unwrap();
    let row = row_of(&table, r#"{"Temperature": 1, "türen": 2}"#, &[]).unwrap();
    assert_eq!((row.value(0), row.value(1)), (Some("1"), Some("2")));
    for payload in [
        r#"{"temp_c": 1, "temp_f": 2}"#,
        r#"{"temp_c": 1, "temp": 2}"#,
    ] {
        let result = row_of(&table, payload, &[]);
        assert!(matches!(result, Err(RowError::SameColumn(_))), "{payload}");
    }
    let both = sink("columns = { temp_c = '1', temp_f = '2' }");
    assert!(matches!(table.check(&both), Err(Mismatch::SameColumn(_))));
    table.lost_columns = vec!["humi".to_owned()];
    assert!(
        row_of(&table, r#"{"humidity": 1}"#, &[])
            .unwrap()
            .has_lost_field
    );
}

#[test]
fn lists_become_array_literals() {
    let texts = convert("textout[]", r#"["a\",\\", null, "NULL"]"#);
    assert_eq!(texts.unwrap(), r#"{"a\",\\",NULL,"NULL"}"#);
    assert_eq!(
        convert("int4out[]", "[[1.0], [2]]").unwrap(),
        r#"{{"1"},{"2"}}"#
    );
    assert_eq!(convert("jsonb_out[]", "[[1]]").unwrap(), r#"{"[1]"}"#);
    assert_eq!(
        convert("int4out[]", "[[[[[[[1]]]]]]]"),
        Err(ValueError::TooDeep)
    );
}

#[test]
fn fields_fill_only_ordinary_columns() {
    let filled = row(
        r#"{"b": nan, "id": 1, "twice": 2, "x": 3, "\u0061": 4}"#,
        &[],
    )
    .unwrap();
    assert_eq!(Vec::from_iter(filled.positions()), [1, 2]);
    assert_eq!((filled.value(1), filled.value(2)), (Some("4"), None));
    assert!(filled.has_unknown_field);
    assert!(!row(r#"{"id": 1, "a": 2}"#, &[]).unwrap().has_unknown_field);
    assert!(matches!(row(r#"{"id": 1}"#, &[]), Err(RowError::Empty(_))));
    assert!(matches!(row("[1]", &[]), Err(RowError::NotObject)));
    let without_key = row(r#"{"a": null}"#, &["a".to_owned()]);
    assert!(matches!(without_key, Err(RowError::NoKey(_))));
}

#[test]
fn quoted_value_identifies_its_column_if_it_is_unique() {
    let row = row(r#"{"a": 1, "b": "1x", "unit": 1}"#, &[]).unwrap();
    assert_eq!(row.position_quoted_in(r#"invalid: "1x""#), Some(2));
    assert_eq!(row.position_quoted_in(r#"invalid: "1""#), None);
}

#[test]
fn rows_share_a_statement_unless_that_changes_the_result() {
    let payloads = [
        r#"{"a": 1}"#,
        r#"{"a": 2}"#,
        r#"{"a": 1}"#,
        r#"{"a": 3, "b": 1}"#,
        r#"{"a": 4, "unit": "F"}"#,
    ];
    let rows = payloads.map(|payload| row(payload, &[]).unwrap());
    let sizes = |key: &[String]| {
        let statements = statements(&rows.each_ref(), &table(&["a"]), key);
        Vec::from_iter(statements.iter().map(|statement| statement.rows))
    };
    assert_eq!(sizes(&[]), [4, 1]);
    assert_eq!(sizes(&["a".to_owned()]), [2, 1, 1, 1]);
}

#[test]
fn rows_of_one_key_are_merged_unless_the_table_could_tell() {
    let payloads = [
        r#"{"a": 1, "b": 1}"#,
        r#"{"a": 2, "b": 2}"#,
        r#"{"a": 1, "b": 33}"#,
        r#"{"a": 1, "b": 4}"#,
    ];
    let rows = payloads.map(|payload| row(payload, &[]).unwrap());
    let parameters = |change: fn(&mut Table)| {
        let mut table = table(&["a"]);
        table.columns.truncate(3);
        table.hides_overwrites = true;
        change(&mut table);
        let statements = statements(&rows.each_ref(), &table, &["a".to_owned()]);
        let last = statements
            .iter()
            .flat_map(|statement| statement.parameters.last());
        Vec::from_iter(
            last.map(|values| Vec::from_iter(values.iter().flatten().copied()).join(",")),
        )
    };
    assert_eq!(parameters(|_| {}), ["4,2", "1,33"]);
    let short = parameters(|table| table.columns[2].safe_bytes = Some(1));
    assert_eq!(short, ["33,2", "1", "4"]);
    let watched = parameters(|table| table.hides_overwrites = false);
    assert_eq!(watched, ["1,2", "33", "4"]);
}

#[test]
fn conflicts_are_skipped_only_in_indexes_that_the_row_fills() {
    let row = row(r#"{"a": 1, "b": 2}"#, &[]).unwrap();
    for (indexed, expected) in [
        (&["id", "unit"][..], None),
        (&["id", "a"], Some(r#"("a") DO NOTHING"#)),
        (&["a", "b"], Some(" DO NOTHING")),
        // The user may not read `b`.
        (&["b"], Some(" DO NOTHING")),
        (&["id", "b"], None),
    ] {
        let sql = statements(&[&row], &table(indexed), &[]).remove(0).sql;
        assert_eq!(sql.split("ON CONFLICT").nth(1), expected, "{indexed:?}");
    }
}

#[test]
fn key_without_overlaps_skips_a_row_and_compares_it_with_those_that_overlap() {
    let mut table = table(&["a"]);
    let index = &mut table.indexes[0];
    index.is_temporal = true;
    index.is_plain = false;
    let row = row(r#"{"a": "[1,5)"}"#, &[]).unwrap();
    let sql = statements(&[&row], &table, &[]).remove(0).sql;
    assert!(sql.ends_with("ON CONFLICT DO NOTHING"), "{sql}");
    let definition = serde_json::from_value(json!({ "keys": ["a"], "generated": {} })).unwrap();
    let indexes = [(&table.indexes[0], definition)];
    let sql = Comparison::new(&[&row], &table, &indexes, &[]).unwrap().sql;
    assert!(sql.contains("WHERE (a)&&"), "{sql}");
    assert!(matches!(
        table.check(&sink("key = 'a'")),
        Err(Mismatch::NoIndex(_))
    ));
}

#[test]
fn key_is_not_assigned_without_the_permission() {
    let key = ["a".to_owned()];
    let row = row(r#"{"a": 1}"#, &key).unwrap();
    let sql = statements(&[&row], &table(&["a"]), &key).remove(0).sql;
    assert!(!sql.contains("UPDATE"), "{sql}");
}

#[test]
fn table_must_have_what_the_route_names() {
    let check = |keys| table(&["id", "a"]).check(&sink(keys));
    assert_eq!(check("key = 'a'"), Ok(()));
    assert_eq!(check("key = 'id'\ncolumns.id = '1'"), Ok(()));
    assert!(matches!(check("key = 'id'"), Err(Mismatch::SerialKey(_))));
    assert!(matches!(
        check("key = ['a', 'b']"),
        Err(Mismatch::NoIndex(_))
    ));
    assert!(matches!(
        check("columns.c = '1'"),
        Err(Mismatch::NoColumn(_))
    ));
    assert!(matches!(
        check("columns.twice = '1'"),
        Err(Mismatch::Generated(_))
    ));
}

#[test]
fn name_finds_its_column_exactly_or_else_in_lower_case() {
    for payload in [r#"{"A": 1}"#, r#"{"A": 2, "a": 1}"#, r#"{"a": 1, "A": 2}"#] {
        let row = row(payload, &["A".to_owned()]).unwrap();
        assert_eq!(row.value(1), Some("1"), "{payload}");
        assert!(!row.has_unknown_field);
    }
    let quoted = json!({ "columns": [{ "name": "id" }, { "name": "Id" }, { "name": "Temp" }] });
    let quoted: Table = serde_json::from_value(quoted).unwrap();
    let positions = ["ID", "Id", "temp"].map(|name| quoted.position(name));
    assert_eq!(positions, [Some(0), Some(1), None]);
    assert_eq!(table(&["a"]).check(&sink("key = 'A'")), Ok(()));
}

#[test]
fn rows_with_differing_fields_share_a_statement_until_one_means_null() {
    let columns = |has_trigger| {
        let select = ["SELECT"];
        json!([
            { "name": "id" },
            { "name": "a", "privileges": select },
            { "name": "b", "privileges": select, "has_trigger": has_trigger },
            { "name": "unit", "privileges": select, "has_default": true, "default": "'C'" },
        ])
    };
    let payloads = [
        r#"{"a": 1, "b": 1}"#,
        r#"{"a": 2, "unit": "F"}"#,
        r#"{"a": 3}"#,
        r#"{"a": 4, "b": null}"#,
        r#"{"a": 5, "b": 1, "unit": null}"#,
    ];
    let rows = payloads.map(|payload| row(payload, &[]).unwrap());
    let key = ["a".to_owned()];
    for (key, has_trigger, expected) in [
        (&[][..], true, &[4, 1][..]),
        (&key, false, &[3, 1, 1]),
        (&key, true, &[1, 2, 1, 1]),
    ] {
        let table = serde_json::from_value(json!({ "columns": columns(has_trigger) })).unwrap();
        let statements = statements(&rows.each_ref(), &table, key);
        let sizes = Vec::from_iter(statements.iter().map(|statement| statement.rows));
        assert_eq!(sizes, expected, "{key:?}");
    }
}
