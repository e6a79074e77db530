//! `sequor completions`: prints a shell completion script for the commands, flags and file arguments of `sequor`.
//!
//! The script is generated from the clap definition, so it always matches this binary.

use clap::{Command, ValueEnum};
use clap_complete::aot;
use sequor_cli_common::{exit_codes::CliError, terminal::buffered_stdout};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor completions bash > ~/.local/share/bash-completion/completions/sequor
  sequor completions zsh > \"${fpath[1]}/_sequor\"
  sequor completions fish > ~/.config/fish/completions/sequor.fish
  source <(sequor completions bash)                   for this shell only")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for.
    shell: Shell,
}

/// The supported shells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

pub(crate) fn run(args: &CompletionsArgs, mut program: Command) -> Result<(), CliError> {
    buffered_stdout::print(&completion_script(args.shell, &mut program))
}

fn completion_script(shell: Shell, program: &mut Command) -> String {
    let shell = match shell {
        Shell::Bash => aot::Shell::Bash,
        Shell::Zsh => aot::Shell::Zsh,
        Shell::Fish => aot::Shell::Fish,
    };
    let mut script = Vec::new();
    let name = program.get_name().to_owned();
    aot::generate(shell, program, name, &mut script);
    String::from_utf8(script).expect("clap generates UTF-8")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::cli::Cli;

    #[test]
    fn script_for_each_shell_contains_every_command() {
        for shell in Shell::value_variants() {
            let script = completion_script(*shell, &mut Cli::command());
            for command in Cli::command().get_subcommands() {
                assert!(
                    script.contains(command.get_name()),
                    "the {shell:?} script lacks the command {}",
                    command.get_name()
                );
            }
            assert!(script.contains("length-prefixed"), "the {shell:?} script lacks a subcommand's flag");
        }
    }
}
