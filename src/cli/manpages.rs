//! `esker manpages`: manual pages, generated from the definition of the commands.

use std::path::PathBuf;

use clap::{Args, Command, CommandFactory};
use clap_mangen::Man;

use super::Arguments;
use super::error::CliError;

/// Writes a manual page for each command
///
/// The pages are esker.1, esker-start.1, esker-kv-get.1 and so on. Pages of the same name are
/// overwritten.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker manpages /usr/local/share/man/man1")]
pub struct ManpagesArguments {
    /// Where the pages go; it is created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManpagesArguments {
    pub fn execute(self) -> Result<(), CliError> {
        let mut root = Arguments::command().disable_help_subcommand(true);
        // This gives each subcommand its full name and the global options.
        root.build();
        std::fs::create_dir_all(&self.directory)
            .and_then(|()| self.write(&root))
            .map_err(|source| CliError::Manpages { directory: self.directory, source })
    }

    /// Writes the pages of `command` and of all commands below it.
    fn write(&self, command: &Command) -> std::io::Result<()> {
        Man::new(command.clone())
            // An empty date would shift the following fields of the title line.
            .date("\"\"")
            .source(concat!("Esker ", env!("CARGO_PKG_VERSION")))
            .manual("Esker Manual")
            .generate_to(&self.directory)?;
        let mut children = command.get_subcommands().filter(|child| !child.is_hide_set());
        children.try_for_each(|child| self.write(child))
    }
}
