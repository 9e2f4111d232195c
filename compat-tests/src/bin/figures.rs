//! `figures REPOSITORY RESULTS`: updates `docs/reference/benchmarks.md`, its charts and the README's
//! table from a folder with the JSON results of some or all benchmarks.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool prints its results"
)]

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

use weida_compat_tests::figures::{
    BENCHMARKS, Figure, check_commit, link_chart, page, plot, readme,
};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [root, results] = arguments.as_slice() else {
        eprintln!("usage: figures REPOSITORY RESULTS");
        return ExitCode::from(2);
    };
    match write(Path::new(root), Path::new(results)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("figures: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write(root: &Path, results: &Path) -> Result<(), Box<dyn Error>> {
    let mut benchmarks = Vec::new();
    for name in BENCHMARKS {
        let file = results.join(format!("{name}.json"));
        if !file.exists() {
            continue;
        }
        let unreadable = |error: &dyn Error| {
            let file = file.display();
            format!("cannot read {file}: {error}; run `compat-tests/bench {name}`")
        };
        let text = std::fs::read_to_string(&file).map_err(|error| unreadable(&error))?;
        let figures: Vec<Figure> =
            serde_json::from_str(&text).map_err(|error| unreadable(&error))?;
        benchmarks.push((name, figures));
    }
    check_commit(&benchmarks)?;
    let file = root.join("README.md");
    let text = readme(&std::fs::read_to_string(&file)?, &benchmarks)?;
    std::fs::write(&file, text)?;
    if benchmarks.iter().any(|(name, _)| *name == "links") {
        std::fs::write(root.join("docs/images/link.svg"), link_chart(&benchmarks)?)?;
    }
    let file = root.join("docs/reference/benchmarks.md");
    std::fs::write(&file, page(&std::fs::read_to_string(&file)?, &benchmarks))?;
    for (name, figures) in &benchmarks {
        let chart = root.join(format!("docs/reference/benchmarks/{name}.svg"));
        std::fs::write(chart, plot(name, figures)?)?;
    }
    println!("wrote docs/reference/benchmarks.md, its charts and the table in README.md");
    Ok(())
}
