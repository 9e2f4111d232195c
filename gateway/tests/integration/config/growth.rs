//! Checks that the work of loading and starting grows no faster than the configuration.
//!
//! The tests count allocations, which unlike times are the same in every run.

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use weida_testkit::in_own_process;

use crate::common::config::load_with;
use crate::common::routes::{TestTopology, message};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const HEAD: &str = r##"
gateway.data_dir = "data"
[[listener]]
name = "m"
protocol = "mqtt"
bind = "127.0.0.1:1883"
auth = ["anonymous"]
[[broker]]
name = "a"
url = "mqtt://a"
[[broker]]
name = "b"
url = "mqtt://b"
[[acl]]
principals = ["anonymous"]
publish = ["#"]
deny_publish = ["secret/#"]
"##;

/// The `from` and `to` of the routes that each shape repeats. `{n}` counts the repetitions.
const SHAPES: [(&str, &[(&str, &str)]); 5] = [
    (
        "within one listener",
        &[(
            "listener = 'm', topic = 'in/{n}/#'",
            "listener = 'm', topic = 'out/{n}/{rest}'",
        )],
    ),
    (
        "writers and readers of one path",
        &[
            ("listener = 'm', topic = 'in/{n}/#'", "weida = '/p'"),
            ("weida = '/p'", "broker = 'a', topic = 'out/{n}/{topic}'"),
        ],
    ),
    (
        "a chain of paths",
        &[(
            "weida = '/p{n}', pattern = 'subscribe'",
            "weida = '/p{next}'",
        )],
    ),
    (
        "a two-way bridge through a path",
        &[
            ("broker = 'a', topic = 'up/{n}/#'", "weida = '/up'"),
            ("weida = '/up', topic = 'up.{n}.#'", "broker = 'b'"),
            ("broker = 'b', topic = 'down/{n}/#'", "broker = 'a'"),
        ],
    ),
    (
        "requests in both directions",
        &[
            (
                "broker = 'a', topic = 'up/{n}'",
                "broker = 'b', reply = 'response-topic'",
            ),
            (
                "broker = 'b', topic = 'down/{n}'",
                "broker = 'a', reply = 'response-topic'",
            ),
        ],
    ),
];

/// Returns the number and the total size of the allocations of loading `count` repetitions.
fn cost(routes: &[(&str, &str)], count: usize) -> [usize; 2] {
    let mut tables = vec![HEAD.to_owned()];
    for number in 0..count {
        for (index, (from, to)) in routes.iter().enumerate() {
            let table = format!(
                "[[route]]\nname = 'r{index}-{number}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n"
            );
            let table = table.replace("{n}", &number.to_string());
            tables.push(table.replace("{next}", &(number + 1).to_string()));
        }
    }
    let text = tables.concat();
    let region = Region::new(ALLOCATOR);
    let loaded = load_with(&text, &[]);
    let change = region.change();
    if let Err(errors) = loaded {
        panic!("{}", errors.to_text(false));
    }
    [change.allocations, change.bytes_allocated]
}

#[test]
fn ten_times_the_routes_cost_at_most_twelve_times_as_much() {
    if !in_own_process() {
        return;
    }
    for (shape, routes) in SHAPES {
        // The first load also fills the caches of the process.
        cost(routes, 1);
        let small = cost(routes, 30);
        let large = cost(routes, 300);
        for (small, large) in small.into_iter().zip(large) {
            assert!(large <= 12 * small, "{shape}: {small} and {large}");
        }
    }
}

/// Returns the bytes that `count` writers of one path allocate, until each has delivered a message
/// to its own reader.
async fn cost_of_a_path(count: usize) -> usize {
    let pair = |number: usize| {
        format!(
            "[[route]]\nname = 'w{number}'\nto.weida = '/p'
             from = {{ listener = 'mqtt', topic = 'in/{number}/#' }}
             [[route]]\nname = 'r{number}'\nto = {{ listener = 'mqtt', topic = 'out/{{topic}}' }}
             from = {{ weida = '/p', topic = 'in.{number}.#' }}\n"
        )
    };
    let tables = String::from_iter((0..count).map(pair));
    let region = Region::new(ALLOCATOR);
    let gateway = TestTopology::start(&tables).await;
    for number in 0..count {
        let mut sink = gateway.sink(&format!("r{number}"));
        let reading = message(&format!("in.{number}.temp"), "21.5");
        let writer = format!("w{number}");
        tokio::join!(gateway.send(&writer, reading), sink.accept());
    }
    region.change().bytes_allocated
}

#[tokio::test]
async fn writer_costs_nothing_for_the_readers_of_other_topics() {
    if !in_own_process() {
        return;
    }
    let small = cost_of_a_path(30).await;
    let large = cost_of_a_path(300).await;
    // Timers allocate too, so this has room for a slow machine. The square would be 100.
    assert!(large <= 20 * small, "{small} and {large}");
}
