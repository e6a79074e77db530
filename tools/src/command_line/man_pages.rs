//! `sequor man`: generates one man page per command from the clap definition.
//!
//! The text after the flags in a command's help becomes separate sections. Examples and exit codes keep their line
//! breaks; all other text is reflowed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Command, ValueHint};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};
use sequor_cli_common::{
    exit_codes::{CliError, ErrorContext as _},
    terminal::{buffered_stdout, humanize::format_ungrouped_count, sanitize::sanitize_path, shell_quoting},
};

/// Manual section 1: commands that users run.
const SECTION: &str = "1";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor man | man -l -                               read the main page
  sequor man ~/.local/share/man/man1                  install all pages; then: man sequor-append")]
pub(crate) struct ManArgs {
    /// Write all pages to this directory, creating it if necessary. Default: print the main page.
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: Option<PathBuf>,
}

pub(crate) fn run(program: Command, args: &ManArgs) -> Result<(), CliError> {
    let pages = render_pages(program);
    let Some(directory) = &args.directory else {
        let (_, main) = pages.first().expect("the top-level command has a page");
        return buffered_stdout::print(main);
    };
    write_pages(directory, &pages)?;
    let count = format_ungrouped_count(pages.len() as u64, "page");
    let word = shell_quoting::quote_path(&directory.join("sequor.1"));
    buffered_stdout::print_best_effort(&format!("{count}; to read the main one: man -l {word}\n"))
}

fn write_pages(directory: &Path, pages: &[(String, String)]) -> Result<(), CliError> {
    let cannot = |path: &Path| format!("cannot write {}", sanitize_path(path));
    fs::create_dir_all(directory).context(|| cannot(directory))?;
    for (name, page) in pages {
        let path = directory.join(name);
        fs::write(&path, page).context(|| cannot(&path))?;
    }
    Ok(())
}

/// Returns the file name and the text of every page, starting with the main page.
fn render_pages(program: Command) -> Vec<(String, String)> {
    let mut command = program.disable_help_subcommand(true);
    command.build();
    let mut pages = Vec::new();
    add_pages(&command, &mut pages);
    pages
}

fn add_pages(command: &Command, pages: &mut Vec<(String, String)>) {
    let page =
        Man::new(command.clone()).section(SECTION).source(concat!("sequor ", env!("CARGO_PKG_VERSION")));
    pages.push((page.get_filename(), render(command, &page).expect("writing to a Vec cannot fail")));
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        add_pages(subcommand, pages);
    }
}

fn render(command: &Command, page: &Man) -> io::Result<String> {
    let mut out = Vec::new();
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;
    page.render_synopsis_section(&mut out)?;
    page.render_description_section(&mut out)?;
    page.render_options_section(&mut out)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut out)?;
    }
    after_help_to_roff(command).to_writer(&mut out)?;
    Ok(String::from_utf8(out).expect("clap_mangen generates UTF-8"))
}

/// Converts the text after the flags in a command's help to roff sections.
fn after_help_to_roff(command: &Command) -> Roff {
    let mut roff = Roff::new();
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let mut in_notes = false;
    for paragraph in text.split("\n\n") {
        let heading = match paragraph.split_once('\n') {
            Some(("Examples:", lines)) => Some(("EXAMPLES", lines)),
            Some((title, lines)) if title.starts_with("Exit codes") => Some(("EXIT STATUS", lines)),
            _ => None,
        };
        if let Some((heading, lines)) = heading {
            in_notes = false;
            roff.control("SH", [heading]).control("nf", []);
            for line in lines.lines() {
                roff.text([roman(line.trim_start())]);
            }
            roff.control("fi", []);
        } else if !paragraph.trim().is_empty() {
            if in_notes {
                roff.control("PP", []);
            } else {
                roff.control("SH", ["NOTES"]);
            }
            in_notes = true;
            roff.text([roman(paragraph.replace('\n', " "))]);
        }
    }
    roff
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::cli::Cli;

    #[test]
    fn every_command_has_a_page_with_its_flags_and_examples() {
        let pages = render_pages(Cli::command());
        let page = |name: &str| {
            let found = pages.iter().find(|(found, _)| found == name);
            &found.unwrap_or_else(|| panic!("there is no page {name}")).1
        };
        assert_eq!(pages[0].0, "sequor.1");
        assert!(page("sequor.1").contains(".SH \"EXIT STATUS\""), "{}", page("sequor.1"));

        for command in Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            page(&format!("sequor-{}.1", command.get_name()));
        }
        for name in ["sequor-append.1", "sequor-certs-init.1", "sequor-wal-dump.1"] {
            assert!(page(name).contains(".SH EXAMPLES\n.nf\nsequor "), "{}", page(name));
            assert!(page(name).contains("SEQUOR_CONTEXT"), "global flags are included");
        }
        assert!(!page("sequor-serve.1").contains("die"), "hidden flags are omitted");
    }
}
