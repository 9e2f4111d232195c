//! Formats the fields of a text log line, so that no value can start another line.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use weida_engine::message::untrusted::escape;

use crate::hints;

/// The default format, with escapes for line breaks and direction marks. An error often quotes a
/// broker.
#[derive(Debug)]
pub(super) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let mut visitor = RemedyVisitor(DefaultVisitor::new(Writer::new(&mut text), true));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        out.write_str(&escape(&text))
    }
}

/// Passes the field `remedy` through [`hints::remedy`], and the others through [`hints::explain`].
struct RemedyVisitor<'a>(DefaultVisitor<'a>);

impl Visit for RemedyVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "remedy" {
            self.0.record_str(field, &hints::remedy(value));
        } else {
            self.0.record_str(field, &hints::explain(value));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        let text = hints::explain(&text);
        self.0.record_debug(field, &format_args!("{text}"));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn error_of_a_broker_cannot_forge_a_line() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let logger = tracing_subscriber::fmt()
            .fmt_fields(EscapedFields)
            .with_writer(Arc::clone(&file));
        let error = "no\nINFO \u{202e}forged";
        tracing::subscriber::with_default(logger.finish(), || tracing::error!(%error, "{error}"));
        let mut text = String::new();
        (&*file).rewind().unwrap();
        (&*file).read_to_string(&mut text).unwrap();
        assert_eq!(
            text.matches(r"no\nINFO \u{202e}forged").count(),
            2,
            "{text}"
        );
    }
}
