//! Formats a log event as one flat JSON object: `ts`, `level`, `target`, `msg`, and the fields of
//! the event and its spans.

use std::fmt;

use serde_json::{Map, Value};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{JsonFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields as _, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

use super::rate_limit;
use crate::hints;

/// The JSON formatter, which also applies the rate limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct JsonFormat;

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for JsonFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let Some(suppressed) = rate_limit::admit(metadata) else {
            return Ok(());
        };
        let mut fields = Map::new();
        // Add the outermost span first, so that inner fields override outer ones.
        let mut add = |object: &str| {
            fields.extend(serde_json::from_str::<Map<_, _>>(object).unwrap_or_default());
        };
        for span in context
            .event_scope()
            .into_iter()
            .flat_map(|scope| scope.from_root())
        {
            if let Some(object) = span.extensions().get::<FormattedFields<JsonFields>>() {
                add(object);
            }
        }
        let mut event_fields = String::new();
        context.format_fields(Writer::new(&mut event_fields), event)?;
        add(&event_fields);
        for (name, value) in &mut fields {
            match value {
                Value::String(text) if name == "remedy" => *text = hints::remedy(text),
                Value::String(text) => *text = hints::explain(text).into_owned(),
                _ => {}
            }
        }
        if suppressed > 0 {
            fields.insert("suppressed".to_owned(), suppressed.into());
        }
        let level = metadata.level();
        let target = Value::from(metadata.target());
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
