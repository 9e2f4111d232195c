//! Measures how fast a spooled backlog drains into PostgreSQL.
//!
//! ```text
//! compat-tests/bench postgres [--case NAME] [--pairs N] [--json FILE] [--smoke]
//! ```
//!
//! `--operations N` sets the number of rows.
#![expect(clippy::print_stdout, reason = "a benchmark reports to its terminal")]

#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../mqtt/client.rs"]
mod client;
#[expect(dead_code, reason = "shared with other benchmarks")]
#[path = "../shared/harness.rs"]
mod harness;

mod plan;

use harness::{BenchResult, Contender, Options};
use weida_compat_tests::peers::postgres::Postgres;

#[tokio::main]
async fn main() -> BenchResult {
    let options = Options::parse(std::env::args().skip(1))?;
    let rows = if options.is_smoke {
        20
    } else {
        options.operations.unwrap_or(plan::ROWS)
    };
    let db = Postgres::start("").await;
    harness::run(plan::CASES, &options, async |case, contender| {
        let seconds = match contender {
            Contender::Ours => Box::pin(plan::drain(&db, &case.workload, rows)).await?,
            Contender::Reference => Box::pin(plan::copy(&db, &case.workload, rows)).await?,
            Contender::Third => return Ok(None),
        };
        assert_eq!(db.sql("SELECT count(*) FROM t").await, [rows.to_string()]);
        Ok(Some(rows as f64 / seconds))
    })
    .await
}
