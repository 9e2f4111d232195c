//! Tests of benchmark verdicts, the page, the README's table and the charts.

use super::*;

fn figure(better: Better, target: BenchTarget, samples: Samples) -> Figure {
    Figure {
        name: "push 64 B".to_owned(),
        unit: "messages/s".to_owned(),
        better,
        reference: "published".to_owned(),
        third: Some(ThirdContender::baseline("raw QUIC")),
        aim: target,
        samples,
        machine: "2 x a processor".to_owned(),
        load: 0.5,
        commit: "0123abc".to_owned(),
    }
}

fn samples(ours: &[f64], reference: &[f64], third: &[f64]) -> Samples {
    Samples {
        ours: ours.to_vec(),
        reference: reference.to_vec(),
        third: third.to_vec(),
        arrived: [None; 3],
    }
}

/// Using the median of the ratios keeps one disturbed round from skewing the result.
#[test]
fn ratio_is_the_median_of_per_round_ratios() {
    let rounds = samples(&[100.0, 300.0, 90.0], &[50.0, 100.0, 90.0], &[]);
    let figure = figure(Better::Higher, BenchTarget::default(), rounds);
    let ratio = figure.ratio().unwrap();
    assert_eq!((ratio.lowest, ratio.median, ratio.highest), (1.0, 2.0, 3.0));
    assert_eq!(figure.of_third(), None);
    assert_eq!(figure.verdict(), Verdict::NoTarget);
}

#[test]
fn target_is_met_within_the_tolerance() {
    let rounds = samples(&[98.0], &[100.0], &[120.0]);
    let verdict = |better, ratio, of_third| {
        let target = BenchTarget {
            ratio,
            of_third,
            at_most: None,
        };
        figure(better, target, rounds.clone()).verdict()
    };
    assert_eq!(verdict(Better::Higher, Some(1.0), None), Verdict::Met);
    assert_eq!(verdict(Better::Higher, Some(1.02), None), Verdict::Missed);
    assert_eq!(verdict(Better::Lower, Some(0.96), None), Verdict::Met);
    assert_eq!(verdict(Better::Lower, Some(0.9), None), Verdict::Missed);
    assert_eq!(
        verdict(Better::Higher, Some(1.0), Some(0.9)),
        Verdict::Missed
    );
    assert_eq!(verdict(Better::Higher, Some(1.0), Some(0.8)), Verdict::Met);
}

#[test]
fn absolute_bound_ignores_the_other_contenders() {
    let verdict = |at_most| {
        let target = BenchTarget {
            at_most: Some(at_most),
            ..BenchTarget::default()
        };
        figure(
            Better::Lower,
            target,
            samples(&[5.0, 7.0, 6.0], &[1.0; 3], &[]),
        )
        .verdict()
    };
    assert_eq!(verdict(6.0), Verdict::Met);
    assert_eq!(verdict(5.5), Verdict::Missed);
}

#[test]
fn unmeasured_target_counts_as_missed() {
    let target = BenchTarget {
        ratio: Some(1.0),
        of_third: Some(0.9),
        at_most: None,
    };
    let missing = samples(&[100.0], &[50.0], &[]);
    assert_eq!(
        figure(Better::Higher, target, missing).verdict(),
        Verdict::Missed
    );
    let idle = samples(&[100.0], &[0.0], &[100.0]);
    assert_eq!(
        figure(Better::Higher, target, idle).verdict(),
        Verdict::Missed
    );
}

#[test]
fn amounts_are_rounded_and_grouped() {
    let read = |value| format_amount(value);
    assert_eq!(read(1234567.8), "1,234,568");
    assert_eq!(read(999.6), "1,000");
    assert_eq!(read(45.26), "45.3");
    assert_eq!(read(0.731), "0.73");
}

#[test]
fn only_the_terminal_shows_a_missed_target() {
    let target = BenchTarget {
        ratio: Some(1.0),
        of_third: Some(0.9),
        at_most: None,
    };
    let missed = figure(Better::Higher, target, samples(&[80.0], &[40.0], &[100.0]));
    assert!(missed.to_string().contains("missed"));
    let page = page("", &[("runtime", vec![missed])]);
    for word in [
        "2 x a processor",
        "`compat-tests/bench runtime` at commit 0123abc",
        "| Case | Ours | Reference (published) | Ratio | Baseline (raw QUIC) |",
        "| push 64 B | 80.0 messages/s | 40.0 | 2.00 | 100 |",
    ] {
        assert!(page.contains(word), "no {word} in {page}");
    }
}

#[test]
fn page_names_different_references_in_their_rows_and_has_no_empty_column() {
    let rounds = samples(&[2.0, 4.0], &[1.0, 1.0], &[]);
    let first = figure(Better::Higher, BenchTarget::default(), rounds);
    let mut second = first.clone();
    second.reference = "other".to_owned();
    let page = page("", &[("runtime", vec![first, second])]);
    for part in [
        "| Case | Ours | Reference | Ratio |\n",
        "| 1.00 (published) | 3.00 (2.00–4.00) |\n",
        "| 1.00 (other) |",
    ] {
        assert!(page.contains(part), "no {part} in {page}");
    }
}

#[test]
fn benchmark_without_results_keeps_its_section() {
    let results = |name, commit: &str| {
        let mut figure = figure(
            Better::Higher,
            BenchTarget::default(),
            samples(&[2.0], &[1.0], &[]),
        );
        commit.clone_into(&mut figure.commit);
        (name, vec![figure])
    };
    let old = page("", &[results("mqtt", "a"), results("zmq", "a")]);
    let expected = page("", &[results("mqtt", "a"), results("zmq", "b")]);
    assert_ne!(old, expected);
    assert_eq!(page(&old, &[results("zmq", "b")]), expected);
}

#[test]
fn report_needs_one_clean_commit() {
    let check = |commits: [&str; 3]| {
        let [first, second, third] = commits.map(|commit| Figure {
            commit: commit.to_owned(),
            ..figure(Better::Higher, BenchTarget::default(), Samples::default())
        });
        check_commit(&[("mqtt", vec![first]), ("zmq", vec![second, third])])
    };
    assert_eq!(check(["a", "a", "a"]), Ok(()));
    let different = ReportError::DifferentCommits("`mqtt`: a".into(), "`zmq`: b".into());
    assert_eq!(check(["a", "a", "b"]), Err(different));
    assert_eq!(check(["a+"; 3]), Err(ReportError::Dirty("mqtt".into())));
    assert_eq!(check(["a", "", "a"]), Err(ReportError::Dirty("zmq".into())));
}

/// Returns a result for each case that the README shows.
fn headlines(better: Better, ours: &[f64]) -> Vec<(&'static str, Vec<Figure>)> {
    let result = |headline: readme::Headline| {
        let rounds = samples(ours, &[100.0; 3], &[]);
        let mut figure = figure(better, BenchTarget::default(), rounds);
        figure.name = headline.case.to_owned();
        (headline.benchmark, vec![figure])
    };
    readme::HEADLINES.map(result).into()
}

const README: &str = "Before\n\n| Workload | Old |\n| --- | --- |\n| old | 1 |\n\nAfter\n";

#[test]
fn readme_has_the_ratio_of_the_page_and_names_a_winner_of_all_rounds() {
    for (better, ours, ratio, verdict) in [
        (Better::Higher, [84.0, 109.0, 161.0], "1.09 (0.84–1.61)", ""),
        (
            Better::Higher,
            [101.0, 109.0, 161.0],
            "1.09 (1.01–1.61)",
            ", better",
        ),
        (
            Better::Lower,
            [101.0, 109.0, 161.0],
            "1.09 (1.01–1.61)",
            ", worse",
        ),
        (
            Better::Lower,
            [65.0, 85.0, 90.0],
            "0.85 (0.65–0.90)",
            ", better",
        ),
    ] {
        let results = headlines(better, &ours);
        assert!(page("", &results).contains(&format!("| {ratio} |")));
        let text = readme(README, &results).unwrap();
        let row = format!(" messages/s | published: 100 | {ratio}{verdict} |\n");
        let rows = text.matches(&row).count();
        assert_eq!(rows, readme::HEADLINES.len(), "{text}");
        assert!(text.starts_with("Before\n\n| Workload | This"), "{text}");
        assert!(text.ends_with("|\n\nAfter\n"), "{text}");
        assert!(!text.contains("old"), "{text}");
    }
}

#[test]
fn readme_does_not_divide_the_medians() {
    let mut results = headlines(Better::Lower, &[7.9, 8.312, 9.2]);
    results[0].1[0].samples.reference = vec![10.1, 9.15, 10.12];
    let text = readme(README, &results).unwrap();
    let row = "| 8.31 messages/s | published: 10.1 | 0.91 (0.78–0.91), better |";
    assert!(text.contains(row), "{text}");
}

#[test]
fn readme_keeps_the_rows_of_benchmarks_without_results() {
    let mut results = headlines(Better::Lower, &[50.0; 3]);
    let old = readme(README, &results).unwrap();
    results[0].1[0].samples.ours = vec![70.0; 3];
    assert_eq!(readme(&old, &results[..1]), readme(README, &results));
}

/// An edit of the generated text would be lost with the next report.
#[test]
fn report_without_results_changes_neither_the_page_nor_the_readme() {
    let book_page = include_str!("../../../docs/reference/benchmarks.md");
    assert_eq!(page(book_page, &[]), book_page);
    let front_page = include_str!("../../../README.md");
    assert_eq!(readme(front_page, &[]).unwrap(), front_page);
}

#[test]
fn readme_calls_a_loss_worse_whatever_the_ratio() {
    for ours in [[50.0; 3], [50.0, 100.0, 150.0]] {
        let mut results = headlines(Better::Lower, &ours);
        results[0].1[0].samples.arrived = [Some(0.999_999), Some(1.0), None];
        let text = readme(README, &results).unwrap();
        assert!(
            text.contains(", 99.99 % arrived | published: 100 |"),
            "{text}"
        );
        assert!(text.contains(", worse (lost messages) |"), "{text}");
    }
}

#[test]
fn readme_shows_a_baseline_beside_the_alternative() {
    let mut results = headlines(Better::Lower, &[150.0; 3]);
    results[0].1[0].samples.third = vec![120.0; 3];
    let text = readme(README, &results).unwrap();
    let row = "| published: 100; raw QUIC: 120 | 1.50 (1.50–1.50), worse |";
    assert!(text.contains(row), "{text}");
}

#[test]
fn readme_does_not_depend_on_targets_or_other_cases() {
    let mut results = headlines(Better::Higher, &[200.0; 3]);
    let expected = readme(README, &results).unwrap();
    let target = BenchTarget {
        ratio: Some(3.0),
        ..BenchTarget::default()
    };
    results[0].1[0].aim = target;
    let other = figure(Better::Higher, target, samples(&[80.0], &[40.0], &[]));
    results.push(("runtime", vec![other]));
    assert_eq!(readme(README, &results).unwrap(), expected);
}

/// Otherwise the report would fail after all benchmarks have run.
#[test]
fn readme_has_a_table_and_its_headlines_are_cases() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    let results = headlines(Better::Higher, &[1.0]);
    readme(&read("../README.md"), &results).unwrap();
    for readme::Headline {
        benchmark, case, ..
    } in readme::HEADLINES
    {
        let plan = read(&format!("benches/{benchmark}/plan.rs"));
        assert!(plan.contains(&format!("{case:?}")), "{benchmark}: {case}");
    }
    let missing = ReportError::MissingCase(readme::HEADLINES[0].case);
    assert_eq!(readme(README, &results[1..]), Err(missing));
}

#[test]
fn link_chart_scales_the_rates_of_existing_cases() {
    let plan = include_str!("../../benches/links/plan.rs");
    let mut figures = Vec::new();
    for (case, _) in link_chart::LINES {
        assert!(plan.contains(&format!("{case:?}")), "{case}");
        let rounds = samples(&[1000.0], &[2000.0], &[500.0]);
        let mut figure = figure(Better::Higher, BenchTarget::default(), rounds);
        figure.name = case.to_owned();
        figures.push(figure);
    }
    let svg = link_chart(&[("links", figures)]).unwrap();
    for part in [
        r#"width="200""#,
        ">1,000 weida<",
        r#"width="400""#,
        ">2,000 published<",
        r#"width="100""#,
        ">500 raw QUIC<",
    ] {
        assert_eq!(svg.matches(part).count(), 4, "{part} in {svg}");
    }
}

#[test]
fn a_plot_names_every_figure() {
    let met = figure(
        Better::Higher,
        BenchTarget {
            ratio: Some(1.0),
            of_third: None,
            at_most: None,
        },
        samples(&[80.0, 90.0], &[40.0, 40.0], &[100.0, 100.0]),
    );
    assert!(plot("runtime", &[met]).unwrap().contains("push 64 B"));
}

#[test]
fn latency_row_shows_even_a_small_loss() {
    let mut rounds = samples(&[1.0], &[2.0], &[]);
    rounds.arrived = [Some(0.999_999), Some(1.0), None];
    let page = page(
        "",
        &[(
            "gateway",
            vec![figure(Better::Lower, BenchTarget::default(), rounds)],
        )],
    );
    assert!(page.contains(", 99.99 % arrived | 2.00 |"), "{page}");
}
