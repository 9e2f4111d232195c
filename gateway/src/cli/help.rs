//! The program's `--help`, which lists the commands by task. clap has no groups of commands.

use clap::Command;

use super::GLOBAL_OPTIONS;
use super::screen::{BOLD, Screen};

/// The headings with their commands. A build may lack some of them.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["quickstart", "bridge", "init", "import"]),
    ("Run a gateway", &["check", "run", "reload", "retire"]),
    ("Watch and test", &["status", "routes", "tap", "publish"]),
    (
        "Manage clients and sites",
        &["sessions", "bans", "passwd", "sites", "identity"],
    ),
    ("Manage stored messages", &["queues", "spool"]),
    ("Back up and repair", &["store", "cluster", "idle"]),
    ("Set up the shell", &["completions", "man"]),
];
/// The width of the longest name.
const NAME_WIDTH: usize = "completions".len();

/// Replaces the list of commands in the help of `program` with the groups.
pub(super) fn grouped(program: Command) -> Command {
    let screen = Screen::stdout();
    let heading = |title: &str| screen.paint(BOLD.underline(), &format!("{title}:"));
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for (title, names) in GROUPS {
        lines.push(format!("\n{}", heading(title)));
        for name in names {
            if let Some(about) = program.find_subcommand(name).and_then(Command::get_about) {
                let label = format!("  {name:NAME_WIDTH$} ");
                lines.push(screen.paragraph(BOLD, &label, &about.to_string(), label.len() + 1));
            }
        }
    }
    lines.push(format!("\n{}\n{{options}}", heading(GLOBAL_OPTIONS)));
    program.help_template(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        for command in crate::cli::Arguments::command().get_subcommands() {
            let name = command.get_name();
            let groups = GROUPS.iter().filter(|(_, names)| names.contains(&name));
            assert_eq!(groups.count(), 1, "{name}");
        }
    }
}
