//! Turns a message into the name of a file and a record, without I/O.

mod csv_row;
mod json_line;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use chrono::{DateTime, Timelike as _, Utc};
use weida_engine::adapter::{PayloadEncoder, Preview, SinkPreview};
use weida_engine::{DropCause, Envelope, NameRejected, ReservedNames, Route, TopicSyntax};

/// The syntax of `to.path`. `~` is reserved for the number of a successor, as in `log~2.csv`.
pub(crate) const PATHS: TopicSyntax = TopicSyntax::new('/')
    .file_path()
    .reserve("~\\\x7f\x00\x01\x02\x03\x04\x05\x06\x07\x08\t\n\x0b\x0c\r\x0e\x0f")
    .reserve("\x10\x11\x12\x13\x14\x15\x16\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f")
    .max_bytes(1024);

/// The format of a route's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Format {
    JsonLines,
    Csv { columns: Vec<String>, header: Bytes },
}

impl Format {
    /// Returns the format for the names and expressions of `to.columns`.
    pub(crate) fn new(columns: &[(String, String)]) -> Self {
        if columns.is_empty() {
            return Self::JsonLines;
        }
        let columns = Vec::from_iter(columns.iter().map(|(name, _)| name.clone()));
        let mut header = Vec::new();
        csv_row::write_fields(&columns, &mut header);
        let header = header.into();
        Self::Csv { columns, header }
    }

    /// Returns what a new file gets before its first record.
    pub(crate) fn header(&self) -> &[u8] {
        match self {
            Self::JsonLines => &[],
            Self::Csv { header, .. } => header,
        }
    }

    /// Examines a file's last line, which has no line break.
    pub(crate) fn last_record(&self, line: &[u8]) -> LastRecord {
        match self {
            Self::JsonLines if json_line::is_whole(line) => LastRecord::Whole,
            // A row whose last field was cut looks like a whole one.
            Self::Csv { columns, .. } if csv_row::has_fields(line, columns.len()) => {
                LastRecord::Unknown
            }
            Self::JsonLines | Self::Csv { .. } => LastRecord::Cut,
        }
    }

    /// Returns the bytes with which every file of this format starts.
    pub(crate) fn signature(&self) -> &[u8] {
        match self {
            Self::JsonLines => json_line::START,
            Self::Csv { header, .. } => header,
        }
    }

    /// Returns a reader that finds the ends of records in a file that is read from its start.
    pub(crate) const fn record_ends(&self) -> RecordEnds {
        match self {
            Self::JsonLines => RecordEnds::Lines,
            Self::Csv { .. } => RecordEnds::Csv(csv_row::Position::FieldStart),
        }
    }

    /// Appends the record of a message, or nothing if that fails.
    pub(crate) fn write(
        &self,
        route: &Route,
        envelope: &Envelope,
        out: &mut Vec<u8>,
    ) -> Result<(), NameRejected> {
        match self {
            Self::JsonLines => json_line::write(envelope, arrival(envelope), out),
            Self::Csv { columns, .. } => {
                let evaluator = route.column_evaluator.as_ref();
                let values = evaluator.map(|evaluator| evaluator.columns(envelope));
                csv_row::write(columns, &values.transpose()?.unwrap_or_default(), out);
            }
        }
        Ok(())
    }
}

/// A record without a line break at the end of a file. A crash can have cut it before it was
/// acknowledged, or an editor can have removed the line break of a delivered one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LastRecord {
    /// Only its `\n` is missing.
    Whole,
    Cut,
    /// It must be neither removed nor followed by other records.
    Unknown,
}

/// See [`Format::record_ends`].
#[derive(Debug)]
pub(crate) enum RecordEnds {
    Lines,
    Csv(csv_row::Position),
}

impl RecordEnds {
    /// Reads the next byte, and returns whether a record ends with it.
    pub(crate) const fn ends_at(&mut self, byte: u8) -> bool {
        match self {
            Self::Lines => byte == b'\n',
            Self::Csv(position) => position.ends_at(byte),
        }
    }
}

fn arrival(envelope: &Envelope) -> DateTime<Utc> {
    DateTime::from_timestamp_nanos(envelope.arrival_nanos().cast_signed())
}

/// Returns the path of a message's file, relative to the folder. No name in it is empty or starts
/// with a dot, so it cannot leave the folder.
pub(crate) fn file_name(route: &Route, envelope: &Envelope) -> Result<String, NameRejected> {
    let name = route.destination_name(envelope, &ReservedNames::NONE)?;
    complete_name(name, envelope)
}

fn complete_name(mut name: String, envelope: &Envelope) -> Result<String, NameRejected> {
    if name.contains("{date}") {
        name = name.replace("{date}", &arrival(envelope).date_naive().to_string());
    }
    if name.contains("{hour}") {
        name = name.replace("{hour}", &format!("{:02}", arrival(envelope).hour()));
    }
    if name.starts_with('.') {
        name.replace_range(..1, "%2E");
    }
    if name.contains("/.") {
        name = name.replace("/.", "/%2E");
    }
    if name.split('/').any(str::is_empty) {
        return Err(NameRejected {
            cause: DropCause::BadName,
            reason: "the path has an empty name".to_owned(),
        });
    }
    Ok(name)
}

impl PayloadEncoder for Format {
    fn encode(&self, route: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected> {
        let mut record = Vec::new();
        self.write(route, envelope, &mut record)?;
        record.truncate(record.trim_ascii_end().len());
        Ok(Some(record.into()))
    }
}

impl SinkPreview for Format {
    fn apply(
        &self,
        _: &Route,
        envelope: &Envelope,
        preview: &mut Preview,
    ) -> Result<(), NameRejected> {
        preview.name = complete_name(std::mem::take(&mut preview.name), envelope)?;
        preview.content_type = None;
        preview.headers.clear();
        Ok(())
    }
}
