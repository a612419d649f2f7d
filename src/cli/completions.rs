//! `esker completions`: a shell's completion script, generated from the definition of the commands.

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::Arguments;
use super::error::CliError;
use super::output::print_bytes;

/// Prints the completion script for a shell
///
/// Save the output where the shell looks for completions, such as
/// ~/.local/share/bash-completion/completions/esker for bash, `_esker` in a directory of $fpath
/// for zsh, or ~/.config/fish/completions/esker.fish for fish.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker completions bash")]
pub struct CompletionsArguments {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

impl CompletionsArguments {
    pub fn execute(self) -> Result<(), CliError> {
        // The generator panics when a write fails, as it does on a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Arguments::command(), "esker", &mut script);
        print_bytes(&script)
    }
}
