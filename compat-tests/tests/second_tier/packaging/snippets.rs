//! Checks the syntax of the scripts in the documentation. Their arguments to `weida` and
//! `weida-gateway` are tested in those crates.

use std::process::Command;

use weida_testkit::book::{self, Snippet};

#[test]
fn every_script_of_the_book_is_well_formed() {
    let mut scripts = 0;
    for Snippet {
        location,
        language,
        text,
    } in book::snippets().unwrap()
    {
        let (program, arguments) = match &*language {
            "sh" | "bash" => ("bash", ["-n", "-c"]),
            "python" => ("python3", ["-c", "import ast, sys; ast.parse(sys.argv[1])"]),
            "json" => (
                "python3",
                ["-c", "import json, sys; json.loads(sys.argv[1])"],
            ),
            "conf" | "ini" | "text" | "toml" => continue,
            // The tests of PostgreSQL routes run these.
            "sql" => continue,
            // Rust blocks are documentation tests.
            "rust" | "rust,ignore" | "rust,no_run" => continue,
            _ => panic!("{location}: no test reads a block of {language:?}"),
        };
        let read = Command::new(program)
            .args(arguments)
            .arg(text)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&read.stderr);
        assert!(read.status.success(), "{location}: {stderr}");
        scripts += 1;
    }
    assert!(scripts >= 20, "{scripts}");
}
