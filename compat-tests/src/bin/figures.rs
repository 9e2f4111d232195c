//! `figures REPOSITORY RESULTS [--readme]`: updates `docs/reference/benchmarks.md`, its charts and the
//! README's table from a folder with the JSON results of some or all benchmarks. With `--readme`, the
//! results have only the README's cases, so each benchmark keeps its section.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool prints its results"
)]

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

use weida_compat_tests::figures::{
    BENCHMARKS, Figure, README_SECTION, check_commit, is_headline, link_chart, page, plots, readme,
};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (root, results, is_readme_only) = match arguments.as_slice() {
        [root, results] => (root, results, false),
        [root, results, flag] if flag == "--readme" => (root, results, true),
        _ => {
            eprintln!("usage: figures REPOSITORY RESULTS [--readme]");
            return ExitCode::from(2);
        }
    };
    match write(Path::new(root), Path::new(results), is_readme_only) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("figures: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write(root: &Path, results: &Path, is_readme_only: bool) -> Result<(), Box<dyn Error>> {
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
    // The README repeats rows of the page, so the page must not change them alone.
    let all_figures = benchmarks.iter().flat_map(|(_, figures)| figures);
    let headlines = all_figures.filter(|figure| is_headline(&figure.name));
    let headlines = Vec::from_iter(headlines.cloned());
    if !headlines.is_empty() {
        let file = root.join("README.md");
        std::fs::write(
            &file,
            readme(&std::fs::read_to_string(&file)?, &benchmarks)?,
        )?;
        println!("wrote the table in README.md");
        if is_readme_only {
            benchmarks.clear();
        }
        benchmarks.push((README_SECTION, headlines));
    }
    if benchmarks.iter().any(|(name, _)| *name == "links") {
        std::fs::write(root.join("docs/images/link.svg"), link_chart(&benchmarks)?)?;
    }
    let file = root.join("docs/reference/benchmarks.md");
    std::fs::write(&file, page(&std::fs::read_to_string(&file)?, &benchmarks))?;
    for (name, figures) in &benchmarks {
        for (chart, svg) in plots(name, figures)? {
            std::fs::write(root.join("docs/reference/benchmarks").join(chart), svg)?;
        }
    }
    println!("wrote docs/reference/benchmarks.md and its charts");
    Ok(())
}
