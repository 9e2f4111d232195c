//! The cases and their performance targets.

use std::time::Duration;

use tokio::sync::OnceCell;
use weida_compat_tests::figures::{BenchTarget, Better};
use weida_compat_tests::peers::postgres::Postgres;

use crate::commands::{self, Tables};
use crate::harness::{BenchResult, Case, Contender};
use crate::messages::{self, Source};
use crate::readings::{self, Readings, Rule};

/// The number of messages in a run.
const MESSAGES: u64 = 20_000;
const DEAD_LETTERS: u64 = 10_000;
/// Readings of 200 bytes.
const READINGS: Readings = Readings {
    topics: 1000,
    fields: 12,
    rounds: 100,
};

/// The workload of a case.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// Readings of this many devices replace the rows of their keys.
    Upsert(u64),
    Replay,
    /// Routes choose among payloads of this many bytes.
    ByContent(Source, usize),
    Report(Rule),
    Files,
    ManyTopics(Rule),
    ManyFields(Rule),
    Check(Tables, u64),
    Reload(Tables, u64),
    ListSessions(u64),
}

const fn case(name: &'static str, workload: Workload) -> Case<Workload> {
    let (unit, reference, ratio) = match workload {
        Workload::Upsert(_) => ("µs", "distinct keys", 1.2),
        Workload::Replay => ("µs", "plain route", 4.0),
        Workload::ByContent(..) => ("µs", "one route", 5.0),
        Workload::Report(_) => ("µs", "when", 1.5),
        Workload::Files => ("µs", "mosquitto_sub", 1.0),
        Workload::ManyTopics(_)
        | Workload::ManyFields(_)
        | Workload::Check(..)
        | Workload::Reload(..)
        | Workload::ListSessions(_) => ("ms", "a tenth", 12.0),
    };
    Case {
        name,
        unit,
        better: Better::Lower,
        reference,
        third: None,
        aim: BenchTarget {
            ratio: Some(ratio),
            of_third: None,
            at_most: None,
        },
        workload,
    }
}

pub(crate) const CASES: &[Case<Workload>] = {
    use Tables::{AclRules, Readers, Routes};
    use Workload::{
        ByContent, Check, Files, ListSessions, ManyFields, ManyTopics, Reload, Replay, Report,
        Upsert,
    };
    &[
        case("to.key, 100 devices", Upsert(100)),
        case("to.key, 5 devices", Upsert(5)),
        case("dead-letter replay", Replay),
        case(
            "20 routes with when, 200 B",
            ByContent(Source::Listener, 200),
        ),
        case(
            "20 routes with when, 5 kB",
            ByContent(Source::Listener, 5000),
        ),
        case("20 readers with when, 5 kB", ByContent(Source::Path, 5000)),
        case("deadband, 1,000 topics", Report(Rule::Deadband)),
        case("summary, 1,000 topics", Report(Rule::Summary)),
        case("files, 1,000 topics", Files),
        case("deadband, 10,000 topics", ManyTopics(Rule::Deadband)),
        case("summary, 10,000 topics", ManyTopics(Rule::Summary)),
        case("deadband, 120 fields", ManyFields(Rule::DeadbandOfAll)),
        case("summary, 120 fields", ManyFields(Rule::Summary)),
        case("check 10,000 routes", Check(Routes, 10_000)),
        case("check 4,000 readers", Check(Readers, 4000)),
        case("check 20,000 ACL rules", Check(AclRules, 20_000)),
        case("reload 10,000 routes", Reload(Routes, 10_000)),
        case("reload 4,000 readers", Reload(Readers, 4000)),
        case("reload 20,000 ACL rules", Reload(AclRules, 20_000)),
        case("list 10,000 sessions", ListSessions(10_000)),
    ]
};

/// Takes one sample, with all sizes divided by `divisor`. Starts `db` if the case needs it.
pub(crate) async fn run(
    workload: Workload,
    contender: Contender,
    divisor: u64,
    db: &OnceCell<Postgres>,
) -> BenchResult<Option<f64>> {
    let is_ours = match contender {
        Contender::Ours => true,
        Contender::Reference => false,
        Contender::Third => return Ok(None),
    };
    let count = MESSAGES / divisor;
    let scaled = |size: u64| size / divisor / if is_ours { 1 } else { 10 };
    let base = Readings {
        topics: READINGS.topics / divisor,
        ..READINGS
    };
    let factor = if is_ours { 10 } else { 1 };
    let each = |cpu| messages::micros_each(cpu, base.count());
    let millis = |cpu: Duration| cpu.as_secs_f64() * 1e3;
    let sample = match workload {
        Workload::Upsert(devices) => {
            let db = db.get_or_init(|| Postgres::start("")).await;
            messages::upsert(db, if is_ours { devices } else { count }, count).await
        }
        Workload::Replay if is_ours => messages::replay(DEAD_LETTERS / divisor).await,
        Workload::Replay => messages::plain_route(DEAD_LETTERS / divisor).await,
        Workload::ByContent(source, bytes) => {
            messages::by_content(source, if is_ours { 20 } else { 1 }, bytes, count).await
        }
        Workload::Report(rule) => {
            let rule = if is_ours { rule } else { Rule::When };
            readings::through_route(base, rule).await.map(each)
        }
        Workload::Files if is_ours => readings::into_files(base).await.map(each),
        Workload::Files => readings::into_mosquitto_sub(base).await.map(each),
        Workload::ManyTopics(rule) => {
            let topics = base.topics * factor;
            let cpu = readings::through_route(Readings { topics, ..base }, rule);
            cpu.await.map(millis)
        }
        Workload::ManyFields(rule) => {
            let fields = base.fields * factor;
            let cpu = readings::through_route(Readings { fields, ..base }, rule);
            cpu.await.map(millis)
        }
        Workload::Check(tables, size) => commands::check(tables, scaled(size)),
        Workload::Reload(tables, size) => commands::reload(tables, scaled(size)).await,
        Workload::ListSessions(size) => commands::list_sessions(scaled(size)).await,
    };
    sample.map(Some)
}
