//! Tests of parsing, diagnostics and secret masking.

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use smart_default::SmartDefault;

use super::testing::section;
use super::*;

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
struct Required {
    /// The address.
    url: OneOrMany<String>,
    /// The name.
    name: String,
}

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
struct Optional {
    #[default(Count::new(64))]
    window: Count<1, 100>,
    timeout: Option<Time<1, HOUR>>,
    sizes: Vec<Size<0, MIB>>,
    password: Option<Secret>,
    inner: Option<Required>,
}

fn parse<T: Config>(toml: &str) -> (Option<T>, Vec<(&'static str, usize)>) {
    let mut out = Diagnostics::default();
    let value = section(toml).parse(&mut out);
    (
        value,
        out.iter().map(|entry| (entry.code, entry.line)).collect(),
    )
}

#[test]
fn every_error_of_a_table_is_reported_and_replaced_by_the_default() {
    let (table, found) =
        parse::<Optional>("window = 0\ntimeout = 5\nsizes = ['1KiB', true]\nwindw = 1");
    assert_eq!(found, [("E007", 1), ("E006", 2), ("E005", 3), ("E003", 4)]);
    assert_eq!(
        table,
        Some(Optional {
            sizes: vec![Size::new(KIB)],
            ..Optional::default()
        })
    );
}

#[test]
fn all_missing_keys_are_reported_unless_misspelled_or_invalid() {
    assert_eq!(parse::<Optional>("inner = {}").1, [("E009", 1); 2]);
    assert_eq!(
        parse::<Required>("ulr = 'a'\nname = 7"),
        (None, vec![("E003", 1), ("E005", 2)])
    );
}

#[test]
fn structs_share_a_table() {
    let mut reader = section("url = 'a'\nname = 'b'\nwindow = 2").reader();
    let mut out = Diagnostics::default();
    assert_eq!(*reader.read::<Required>(&mut out).unwrap().url, ["a"]);
    assert_eq!(reader.read::<Optional>(&mut out).unwrap().window.get(), 2);
    reader.finish(&mut out);
    assert!(out.is_empty());
}

#[test]
fn only_secrets_have_env_and_file_forms() {
    let (table, found) = parse::<Optional>("password_env = 'PATH'\nwindow_env = 'PATH'");
    assert_eq!(
        table.unwrap().password.unwrap().expose(),
        std::env::var("PATH").unwrap()
    );
    assert_eq!(found, [("E003", 2)]);
    assert_eq!(parse::<Optional>("password = 'a'").1, [("W001", 1)]);
    assert_eq!(
        parse::<Optional>("password_env = 'A'\npassword = 'a'").1,
        [("E012", 1)]
    );
    assert_eq!(
        parse::<Optional>("password_file = '/none'").1,
        [("E013", 1)]
    );
}

#[test]
fn secret_follows_its_file_and_keeps_the_last_usable_value() {
    use std::os::unix::fs::PermissionsExt as _;

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("secret");
    let write = |text: &str, mode| {
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    write("one\n", 0o600);
    let (table, _) = parse::<Optional>(&format!("password_file = {path:?}"));
    let secret = table.unwrap().password.unwrap();
    for (text, mode, expected) in [
        ("two\r\n", 0o600, "two"),
        ("", 0o600, "two"),
        ("public", 0o644, "two"),
        (" three", 0o640, " three"),
    ] {
        write(text, mode);
        assert_eq!(secret.current().expose(), expected);
    }
    std::fs::remove_file(&path).unwrap();
    assert_eq!(secret.current().expose(), " three");
    assert_eq!(secret.expose(), "one");
}

#[test]
fn secret_in_place_of_a_variable_name_is_not_shown() {
    let report = |toml: &str| {
        let mut out = Diagnostics::default();
        section(toml).parse::<Optional>(&mut out);
        assert_eq!(out.entries()[0].code, "E013");
        out.to_text(false) + &out.to_json()
    };
    for pasted in ["hunter2", "4HUNTER", "HUNTER-2", "$HUNTER"] {
        let text = report(&format!("password_env = '{pasted}'"));
        assert!(text.contains("takes the NAME of an environment variable"));
        assert!(!text.to_lowercase().contains("hunter"), "{text}");
        // Other diagnostics may quote the same line.
        let line = mask::mask_line(&format!("a = {{ token_env = '{pasted}', b = 1 }}"));
        assert!(!line.contains(pasted), "{line}");
    }
    let text = report("password_env = '_WEIDA_UNSET_1'");
    assert!(text.contains("the environment variable _WEIDA_UNSET_1 is not set"));
    assert!(text.contains("password_env = '_WEIDA_UNSET_1'"));
}

#[test]
fn schema_lists_keys_in_declaration_order() {
    let keys = schema::keys(&ordered_schema::<Optional>(), "");
    let keys: Vec<&str> = keys.iter().map(|(_, key)| key.as_str()).collect();
    assert_eq!(
        keys.join(" "),
        "window timeout sizes password password_env password_file inner url name"
    );
}

#[test]
fn diagnostics_beyond_the_limit_are_only_counted() {
    let mut out = Diagnostics::default();
    for number in 0..20_000 {
        out.error("E003", Location::default(), number.to_string(), "remove it");
    }
    out.warning("W001", Location::default(), "last", "remove it");
    assert_eq!(
        (out.entries().len(), out.error_count(), out.warning_count()),
        (1000, 20_000, 1)
    );
    assert!(out.to_text(false).ends_with("and 19901 more\n"));
    assert_eq!(out.strict().error_count(), 20_001);
}

#[test]
fn excerpt_counts_characters_and_has_no_control_characters() {
    let path = Path::new("a.toml");
    let mut out = Diagnostics::default();
    Document::new(path).add_file(path, "\r\n'ä' = '\x1b[2J'".as_bytes(), &mut out);
    assert_eq!((out.entries()[0].line, out.entries()[0].col), (2, 8));
    assert!(!out.to_text(false).contains('\x1b'));
}

#[test]
fn secrets_are_masked_in_source_lines() {
    for (line, masked) in [
        (
            "admin = { token = 'x', n = 1 }",
            "admin = { token = '*', n = 1 }",
        ),
        (r#"password = "a\"b" # c"#, r#"password = "****" # c"#),
        (r#""token"="no end"#, r#""token"="******"#),
        (
            "url = ['a://u:p:w@a', 'a://b']",
            "url = ['a://u:***@a', 'a://b']",
        ),
    ] {
        assert_eq!(mask::mask_line(line), masked);
    }
    for line in [
        "token_file = 'a'",
        "a = 'a://h:1/a@b'",
        "a = 'weida://sha256:ab@h'",
        "token =",
    ] {
        assert_eq!(mask::mask_line(line), line);
    }
}

#[test]
fn sizes_and_durations_need_a_unit() {
    assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5400)));
    let error = |text| parse_duration(text).unwrap_err().0;
    assert_eq!(error("1.5"), UnitError::Missing);
    for months in ["5M", "1h 5M", "5M30s", "1 month", "2months"] {
        assert_eq!(error(months), UnitError::Months);
    }
    for millis in [0, 1, DAY, 31 * DAY + 1, 90 * DAY, YEAR] {
        let text = units::format_millis(millis);
        assert_eq!(parse_duration(&text), Ok(Duration::from_millis(millis)));
    }
    assert_eq!(["64KB", "2 GiB"].map(parse_size), [Ok(64_000), Ok(2 * GIB)]);
    assert_eq!(parse_size("99999999999999TiB"), Err(UnitError::TooLarge));
    for invalid in ["", "KiB", "1.5MiB", "1kib", "-1B"] {
        assert_eq!(parse_size(invalid), Err(UnitError::Malformed("size")));
    }
    for bytes in [0, 1000, KIB, 3 * GIB] {
        assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
    }
}

#[test]
fn only_regular_files_within_the_limit_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe");
    let file = folder.path().join("file");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    for path in [Path::new("/dev/zero"), &pipe, folder.path()] {
        assert!(files::read_small(path, 8).is_err(), "{path:?}");
    }
    std::fs::write(&file, "12345678").unwrap();
    assert_eq!(files::read_small(&file, 8).unwrap(), b"12345678");
    assert!(files::read_small(&file, 7).is_err());
}
