//! Formats the fields of a text log line, so that no value can start another line.

use std::fmt;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use weida_engine::message::untrusted::escape;

/// The default format, with escapes for line breaks and direction marks. An error often quotes a
/// broker.
#[derive(Debug)]
pub(super) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        out.write_str(&escape(&text))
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
