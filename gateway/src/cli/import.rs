//! `import`: converts the configuration of another program. The adapters know the formats.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use weida_engine::adapter::import::Conversion;

use super::{Exit, config_input, terminal};
use crate::config::{DEFAULT_FILE, load_text};
use crate::registry::IMPORTERS;

/// The order of the tables in the output. Tables with the same header keep their order.
const HEADERS: [&str; 7] = [
    "[gateway]",
    "[limits]",
    "[[listener]]",
    "[[credential]]",
    "[[acl]]",
    "[[broker]]",
    "[[route]]",
];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Kind of file.
    #[arg(value_parser = formats())]
    format: String,
    /// File to convert. It is not changed.
    file: PathBuf,
}

fn formats() -> PossibleValuesParser {
    let importers = IMPORTERS.iter();
    let values = importers.map(|importer| PossibleValue::new(importer.name).help(importer.about));
    PossibleValuesParser::new(values)
}

/// Prints the configuration to stdout, and the notes and the result of `check` to stderr.
pub(super) fn run(Arguments { format, file }: &Arguments) -> Result<Exit, Exit> {
    let importer = IMPORTERS.iter().find(|importer| importer.name == format);
    let importer = importer.ok_or_else(|| terminal::usage(format!("unknown format {format}")))?;
    // The output names files by absolute paths, so that it can be saved anywhere.
    let file = std::path::absolute(file).map_err(|error| terminal::fail(&error))?;
    let mut conversion = (importer.convert)(&file).map_err(|error| terminal::fail(&error))?;
    conversion.notes.sort();
    conversion.notes.dedup();
    let text = to_toml(&file, &mut conversion);
    let code = terminal::out_bytes(text.as_bytes());
    for note in &conversion.notes {
        terminal::note(note);
    }
    let (_, warnings) = load_text(&config_input(DEFAULT_FILE.into()), text).map_err(|errors| {
        terminal::note("the converted configuration does not pass `check` yet:");
        terminal::invalid(&errors)
    })?;
    terminal::report(&warnings);
    Ok(code)
}

fn to_toml(file: &Path, Conversion { tables, notes, .. }: &mut Conversion) -> String {
    // A line break in a name must not end the comment.
    let comment = |text: String| format!("# {}", text.replace(char::is_control, " "));
    let mut lines = vec![comment(format!("Converted from {}", file.display()))];
    if !notes.is_empty() {
        lines.push("#\n# Not converted, or different in the gateway:".to_owned());
        lines.extend(notes.iter().map(|note| comment(note.to_string())));
    }
    tables.sort_by_key(|(header, _)| HEADERS.iter().position(|known| known == header));
    for (header, table) in tables {
        lines.push(format!("\n{header}"));
        lines.extend(table.lines());
    }
    lines.join("\n") + "\n"
}
