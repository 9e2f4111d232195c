//! `figures DOCS NAME=FILE...`: generates `benchmarks.md` and its charts from the JSON results of
//! the benchmarks.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool prints its results"
)]

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

use weida_compat_tests::figures::{Figure, page, plots};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [docs, benchmarks @ ..] = arguments.as_slice() else {
        eprintln!("usage: figures DOCS NAME=FILE...");
        return ExitCode::from(2);
    };
    match write(Path::new(docs), benchmarks) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("figures: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write(docs: &Path, benchmarks: &[String]) -> Result<(), Box<dyn Error>> {
    let charts = docs.join("benchmarks");
    std::fs::create_dir_all(&charts)?;
    let mut sections = Vec::new();
    for benchmark in benchmarks {
        let (name, file) = benchmark
            .split_once('=')
            .ok_or_else(|| format!("{benchmark} is not NAME=FILE"))?;
        let text = std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
        let figures: Vec<Figure> =
            serde_json::from_str(&text).map_err(|error| format!("{file}: {error}"))?;
        for (chart, svg) in plots(name, &figures)? {
            std::fs::write(charts.join(chart), svg)?;
        }
        sections.push((name, figures));
    }
    let written = docs.join("benchmarks.md");
    let previous = std::fs::read_to_string(&written)?;
    std::fs::write(&written, page(&previous, &sections))?;
    println!("wrote {}", written.display());
    Ok(())
}
