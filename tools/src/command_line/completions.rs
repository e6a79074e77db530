//! `sequor completions`: prints a script with which a shell completes the commands, flags and files of `sequor`.
//!
//! The script is made from the definition of the command line, so it matches this binary.

use clap::{Command, ValueEnum};
use clap_complete::aot;

use sequor_cli_common::{exit::Failure, terminal::output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor completions bash > ~/.local/share/bash-completion/completions/sequor
  sequor completions zsh > \"${fpath[1]}/_sequor\"
  sequor completions fish > ~/.config/fish/completions/sequor.fish
  source <(sequor completions bash)                   for this shell only")]
pub(crate) struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

/// The supported shells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

pub(crate) fn run(args: &CompletionsArgs, mut program: Command) -> Result<(), Failure> {
    output::print(&script(args.shell, &mut program))
}

fn script(shell: Shell, program: &mut Command) -> String {
    let shell = match shell {
        Shell::Bash => aot::Shell::Bash,
        Shell::Zsh => aot::Shell::Zsh,
        Shell::Fish => aot::Shell::Fish,
    };
    let mut script = Vec::new();
    let name = program.get_name().to_owned();
    aot::generate(shell, program, name, &mut script);
    String::from_utf8(script).expect("what it is made of is text")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::cli::Cli;

    #[test]
    fn every_shell_learns_every_command() {
        for shell in Shell::value_variants() {
            let script = script(*shell, &mut Cli::command());
            for command in Cli::command().get_subcommands() {
                assert!(
                    script.contains(command.get_name()),
                    "{shell:?} does not know {}",
                    command.get_name()
                );
            }
            assert!(script.contains("length-prefixed"), "{shell:?} does not know a flag of a command");
        }
    }
}
