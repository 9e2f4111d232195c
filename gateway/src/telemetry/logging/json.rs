//! One line of the log as one flat JSON object: `ts`, `level`, `target`, `msg`, and the fields of the event and of its spans. [gateway 6.1]

use std::fmt;

use serde_json::{Map, Value};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{JsonFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields as _, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

use super::flood;

/// Writes the lines of sites that are within their rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Json;

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for Json {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let meta = event.metadata();
        let Some(suppressed) = flood::admit(meta) else {
            return Ok(());
        };
        let mut fields = Map::new();
        // From the outside in: of two fields of one name the nearer one counts.
        let mut add = |object: &str| {
            fields.extend(serde_json::from_str::<Map<_, _>>(object).unwrap_or_default());
        };
        for span in context
            .event_scope()
            .into_iter()
            .flat_map(|it| it.from_root())
        {
            if let Some(object) = span.extensions().get::<FormattedFields<JsonFields>>() {
                add(object);
            }
        }
        let mut own = String::new();
        context.format_fields(Writer::new(&mut own), event)?;
        add(&own);
        if suppressed > 0 {
            fields.insert("suppressed".to_owned(), suppressed.into());
        }
        let (level, target) = (meta.level(), Value::from(meta.target()));
        let msg = fields.remove("message").unwrap_or_default();
        writer.write_str(r#"{"ts":""#)?;
        SystemTime.format_time(&mut writer)?;
        write!(
            writer,
            r#"","level":"{level}","target":{target},"msg":{msg}"#
        )?;
        for (mut name, value) in fields {
            if matches!(&*name, "ts" | "level" | "target" | "msg") {
                name.push('_');
            }
            write!(writer, ",{}:{value}", Value::from(name))?;
        }
        writeln!(writer, "}}")
    }
}
