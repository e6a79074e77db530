//! The commands behind Cargo features. A build without a feature still lists its command, and says how to install it.

#[cfg(feature = "gateway")]
pub(crate) use sequor_gateway::GatewayArgs;
#[cfg(feature = "migrate")]
pub(crate) use sequor_migrate::MigrateArgs;

#[cfg(not(feature = "gateway"))]
pub(crate) use self::missing::MissingCommandArgs as GatewayArgs;
#[cfg(not(feature = "migrate"))]
pub(crate) use self::missing::MissingCommandArgs as MigrateArgs;

/// The advice for a user whose build lacks a feature.
pub(crate) const INSTALL_ADVICE: &str = "To get all commands, run `cargo build --features full` in the \
    repository, or pass that flag to `cargo install`";

#[cfg(any(test, not(all(feature = "gateway", feature = "migrate"))))]
mod missing {
    use std::ffi::OsString;

    use sequor_cli_common::{
        exit_codes::{CliError, CliExitCode},
        global_flags::GlobalArgs,
    };

    use super::INSTALL_ADVICE;

    // The arguments of a command that this build lacks.
    #[derive(Debug, clap::Args)]
    #[command(before_help = format!("Note: {}.", message()))]
    pub(crate) struct MissingCommandArgs {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        _ignored: Vec<OsString>,
    }

    impl MissingCommandArgs {
        pub(crate) fn run(self, _: &GlobalArgs) -> Result<(), CliError> {
            Err(CliExitCode::Error.with_message(message()))
        }
    }

    fn message() -> String {
        format!("this build does not include the command. {INSTALL_ADVICE}")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use sequor_cli_common::global_flags::GlobalArgs;

    use super::missing::MissingCommandArgs;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        global: GlobalArgs,
        #[command(flatten)]
        args: MissingCommandArgs,
    }

    #[test]
    fn missing_command_fails_with_the_build_line_of_the_readme() {
        let Cli { global, args } = Cli::try_parse_from(["gateway", "--listen", "127.0.0.1:0"]).unwrap();
        let message = args.run(&global).unwrap_err().to_string();
        let advised = message.split('`').nth(1).unwrap();
        assert!(
            include_str!("../../../README.md").lines().any(|line| line.starts_with(advised)),
            "{message}"
        );
    }
}
