use super::*;

fn figure(better: Better, aim: Aim, samples: Samples) -> Figure {
    Figure {
        name: "push 64 B".to_owned(),
        unit: "messages/s".to_owned(),
        better,
        peer: "published".to_owned(),
        third: Some(Third::limit("raw QUIC")),
        aim,
        samples,
        machine: "2 x a processor".to_owned(),
        load: 0.5,
        commit: "0123abc".to_owned(),
    }
}

fn samples(ours: &[f64], peer: &[f64], third: &[f64]) -> Samples {
    Samples {
        ours: ours.to_vec(),
        peer: peer.to_vec(),
        third: third.to_vec(),
    }
}

/// The median of the ratios, not the ratio of the medians: a round that a busy machine spoiled for one side is one round.
#[test]
fn a_ratio_is_of_the_rounds() {
    let rounds = samples(&[100.0, 300.0, 90.0], &[50.0, 100.0, 90.0], &[]);
    let figure = figure(Better::Higher, Aim::default(), rounds);
    let ratio = figure.ratio().unwrap();
    assert_eq!((ratio.lowest, ratio.median, ratio.highest), (1.0, 2.0, 3.0));
    assert_eq!(figure.of_third(), None);
    assert_eq!(figure.verdict(), Verdict::Shown);
}

#[test]
fn an_aim_is_met_within_the_tolerance_in_its_own_direction() {
    let rounds = samples(&[98.0], &[100.0], &[120.0]);
    let judge = |better, ratio, of_third| {
        let aim = Aim {
            ratio,
            of_third,
            at_most: None,
        };
        figure(better, aim, rounds.clone()).verdict()
    };
    assert_eq!(judge(Better::Higher, Some(1.0), None), Verdict::Met);
    assert_eq!(judge(Better::Higher, Some(1.02), None), Verdict::Missed);
    assert_eq!(judge(Better::Lower, Some(0.96), None), Verdict::Met);
    assert_eq!(judge(Better::Lower, Some(0.9), None), Verdict::Missed);
    assert_eq!(judge(Better::Higher, Some(1.0), Some(0.9)), Verdict::Missed);
    assert_eq!(judge(Better::Higher, Some(1.0), Some(0.8)), Verdict::Met);
}

/// A bound of its own holds whatever the others need, and whichever way is good.
#[test]
fn an_absolute_bound_is_judged_by_ours_alone() {
    let judge = |at_most| {
        let aim = Aim {
            at_most: Some(at_most),
            ..Aim::default()
        };
        figure(
            Better::Lower,
            aim,
            samples(&[5.0, 7.0, 6.0], &[1.0; 3], &[]),
        )
        .verdict()
    };
    assert_eq!(judge(6.0), Verdict::Met);
    assert_eq!(judge(5.5), Verdict::Missed);
}

/// What was asked and not measured, or failed, is never met.
#[test]
fn what_was_not_measured_is_missed() {
    let aim = Aim {
        ratio: Some(1.0),
        of_third: Some(0.9),
        at_most: None,
    };
    let missing = samples(&[100.0], &[50.0], &[]);
    assert_eq!(
        figure(Better::Higher, aim, missing).verdict(),
        Verdict::Missed
    );
    let idle = samples(&[100.0], &[0.0], &[100.0]);
    assert_eq!(figure(Better::Higher, aim, idle).verdict(), Verdict::Missed);
}

#[test]
fn amounts_read_well() {
    let read = |value| amount(value);
    assert_eq!(read(1234567.8), "1 234 568");
    assert_eq!(read(999.6), "1 000");
    assert_eq!(read(45.26), "45.3");
    assert_eq!(read(0.731), "0.73");
}

#[test]
fn the_page_says_what_was_missed_and_where_it_was_measured() {
    let aim = Aim {
        ratio: Some(1.0),
        of_third: Some(0.9),
        at_most: None,
    };
    let missed = figure(Better::Higher, aim, samples(&[80.0], &[40.0], &[100.0]));
    let page = page("", &[("runtime", vec![missed])]);
    assert!(page.contains("| push 64 B |"), "{page}");
    assert!(page.contains("missed"), "{page}");
    for word in ["2 x a processor", "0123abc", "80 % (80 to 80)"] {
        assert!(page.contains(word), "no {word} in {page}");
    }
}

#[test]
fn sections_that_were_not_measured_are_kept() {
    let measured = |name, ours| {
        let samples = samples(&[ours], &[40.0], &[]);
        (name, vec![figure(Better::Higher, Aim::default(), samples)])
    };
    let [runtime, amqp] = [measured("runtime", 10.0), measured("amqp", 20.0)];
    let previous = page("", &[runtime.clone(), measured("mqtt", 30.0), amqp.clone()]);
    assert_eq!(
        page(&previous, &[measured("mqtt", 50.0)]),
        page("", &[runtime, measured("mqtt", 50.0), amqp])
    );
}

#[test]
fn a_plot_names_every_figure() {
    let met = figure(
        Better::Higher,
        Aim {
            ratio: Some(1.0),
            of_third: None,
            at_most: None,
        },
        samples(&[80.0, 90.0], &[40.0, 40.0], &[100.0, 100.0]),
    );
    let drawn = plots("runtime", &[met]).unwrap();
    assert_eq!(drawn.len(), 2);
    for (name, svg) in drawn {
        assert!(name.starts_with("runtime-"), "{name}");
        assert!(svg.contains("push 64 B"), "{name}");
    }
}
