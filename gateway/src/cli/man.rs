//! `man`: generates manual pages from the help texts and the configuration reference.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory as _};
use clap_mangen::roff::{Roff, bold, roman};

use super::{Exit, terminal};
use crate::config;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Output directory.
    #[arg(value_name = "DIR", default_value = ".")]
    folder: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> Exit {
    match write(&arguments.folder) {
        Ok(()) => Exit::Success,
        Err(error) => terminal::fail_with(format!("{}: {error}", arguments.folder.display())),
    }
}

fn write(folder: &Path) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let mut command = super::Arguments::command().disable_help_subcommand(true);
    command.build();
    clap_mangen::generate_to(command, folder)?;
    std::fs::write(folder.join("weida-gateway.toml.5"), file_page())
}

/// Returns the page for the configuration file.
fn file_page() -> String {
    let mut page = Roff::new();
    page.control("TH", ["weida-gateway.toml", "5"]);
    page.control("SH", ["NAME"]);
    page.text([roman(
        "weida-gateway.toml - configuration of weida-gateway(1)",
    )]);
    page.control("SH", ["KEYS"]);
    for key in config::keys(&crate::registry::adapters()) {
        page.control("TP", []);
        page.text([bold(key.path)]);
        page.text([roman(key.description)]);
    }
    page.control("SH", ["SEE ALSO"]);
    page.text([roman("weida-gateway(1), weida-gateway-check(1)")]);
    page.to_roff()
}
