//! Output of the commands: results go to stdout, and everything else to stderr.

use std::fmt::Display;
use std::io::Write as _;

use tracing::Level;
use weida_engine::config::Diagnostics;

use super::Exit;
use super::screen::Screen;
use crate::hints;
use crate::telemetry::logging::{use_color, with_priority};

/// Prints one line of a result.
pub(super) fn out(line: impl Display) -> Exit {
    out_bytes(format!("{line}\n").as_bytes())
}

/// Prints a result and returns the exit code. A closed pipe is not an error.
pub(super) fn out_bytes(bytes: &[u8]) -> Exit {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Exit::Success,
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Exit::Success,
        Err(_) => Exit::Failed,
    }
}

/// Prints one line to stderr.
pub(super) fn note(line: impl Display) {
    write_stderr(Level::INFO, &format!("{line}\n"));
}

fn write_stderr(level: Level, text: &str) {
    let text = hints::explain(text);
    let bytes = with_priority(level, text.as_bytes());
    // A failure of stderr cannot be reported.
    let _: std::io::Result<()> = std::io::stderr().write_all(&bytes);
}

/// Prints `error: ...` with every cause, and returns the exit code of a failed command.
pub(super) fn fail(error: &dyn std::error::Error) -> Exit {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        // Some errors already include their cause in their own message.
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        cause = error.source();
    }
    fail_with(text)
}

/// Prints `error: ...`, and returns the exit code of a failed command.
pub(super) fn fail_with(text: impl Display) -> Exit {
    let word = if use_color() {
        "\x1b[1;31merror:\x1b[0m"
    } else {
        "error:"
    };
    write_stderr(Level::ERROR, &format!("{word} {text}\n"));
    Exit::Failed
}

/// Prints `error: ...`, and returns the exit code for invalid arguments.
pub(super) fn usage(text: impl Display) -> Exit {
    fail_with(text);
    Exit::Usage
}

/// Prints the diagnostics of an invalid configuration, and returns its exit code.
pub(super) fn invalid(diagnostics: &Diagnostics) -> Exit {
    report(diagnostics);
    Exit::InvalidConfig
}

/// Prints diagnostics, followed by the number of errors and warnings.
pub(super) fn report(report: &Diagnostics) {
    let errors = report.error_count();
    let warnings = report.warning_count();
    if errors + warnings == 0 {
        return;
    }
    let level = if errors > 0 {
        Level::ERROR
    } else {
        Level::WARN
    };
    let report = report
        .clone()
        .map_help(|help| hints::complete(help).into_owned());
    let text = report.to_text(use_color());
    write_stderr(
        level,
        &format!("{text}{}\n", format_counts(errors, warnings)),
    );
}

/// Formats counts, as in `2 errors, 1 warning`.
pub(super) fn format_counts(errors: usize, warnings: usize) -> String {
    let plural =
        |count: usize, word: &str| format!("{count} {word}{}", if count == 1 { "" } else { "s" });
    match (errors, warnings) {
        (errors, 0) => plural(errors, "error"),
        (0, warnings) => plural(warnings, "warning"),
        (errors, warnings) => format!(
            "{}, {}",
            plural(errors, "error"),
            plural(warnings, "warning")
        ),
    }
}

/// Formats rows as aligned columns below a header, for stdout.
pub(super) fn table<const N: usize>(
    header: [&str; N],
    body: impl Iterator<Item = [String; N]>,
) -> String {
    Screen::stdout().table(header, body)
}

/// Prints a [`table`] of `items`, such as `sessions`, or a note that there are none.
pub(super) fn list<const N: usize>(
    items: &str,
    header: [&str; N],
    body: impl ExactSizeIterator<Item = [String; N]>,
) -> Exit {
    if body.len() == 0 {
        note(format!("no {items}"));
        return Exit::Success;
    }
    out(table(header, body))
}
