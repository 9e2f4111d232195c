//! Measures a filter with two comparisons on 150 bytes of JSON.
//!
//! The argument is the number of messages. To count instructions per message, run the program
//! under `valgrind --tool=callgrind` with two numbers, and divide the differences.

use std::hint::black_box;
use std::io::Write as _;

use tokio::time::Instant;
use weida_engine::{Envelope, Topic, WEIDA};
use weida_expr::{Expression, Expressions, Pipeline, Verdict};

const FILTER: &str = r#"json.temp > 30 && json.status == "ok""#;
const PAYLOAD: &[u8; 150] = br#"{"id":"sensor-0042","site":"plant-7","temp":31.5,"humidity":48,"rpm":1450,"status":"ok","ts":1767225600123,"tags":["line-1","press"],"battery":0.8125}"#;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let messages = std::env::args().find_map(|argument| argument.parse().ok());
    let messages: u32 = messages.unwrap_or(100_000).max(1);
    let when = Some(Expression::compile(FILTER)?);
    let expressions = Expressions {
        when,
        ..Expressions::default()
    };
    let pipeline = Pipeline::new(expressions, None, usize::MAX).ok_or("no expressions")?;
    let start = Instant::now();
    let mut envelope = Envelope::new(Topic::new(&WEIDA, "plant.7"), PAYLOAD[..].into(), start);
    for _ in 0..messages {
        match pipeline.evaluate(black_box(&envelope), None)? {
            Verdict::Forward(changes) => changes.apply(&mut envelope)?,
            verdict => return Err(format!("{verdict:?}").into()),
        }
        // Otherwise the same payload would be decoded only once.
        weida_expr::release_document();
    }
    writeln!(
        std::io::stdout(),
        "{:?} per message",
        start.elapsed() / messages
    )?;
    Ok(())
}
