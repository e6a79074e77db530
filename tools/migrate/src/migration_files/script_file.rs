//! Reads one script file: checks its directives, splits it into sections, and applies its settings file.
//!
//! The up section keeps all lines from the start of the file, so that its line numbers are those of the file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::CliError;
use sequor_migrate_state::MigrationScript;

use super::{
    directives::{Directive, NO_PLACEHOLDERS, NO_TRANSACTION, ScriptDirectives, SectionSyntax},
    file_name::{Direction, FileName},
    io_error, line_error, read_optional_file,
};
use crate::sql_splitter::has_statements;

/// A script, with what its file says about it.
#[derive(Debug)]
pub(crate) struct ScriptFile {
    pub(crate) path: PathBuf,
    /// The script. For a separate down file, `up` holds the text.
    pub(crate) script: MigrationScript,
    /// The syntax of the section markers, if the file has sections.
    pub(crate) syntax: Option<SectionSyntax>,
    /// The separate file of the down script.
    pub(crate) down_path: Option<PathBuf>,
    /// The scripts that must run earlier, each with the line that names it.
    pub(super) dependencies: Vec<(String, usize)>,
}

impl ScriptFile {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or not UTF-8, or if it has an instruction that is not understood.
    pub(super) fn read(path: PathBuf, name: &FileName) -> Result<Self, CliError> {
        let text = read_utf8(&path)?;
        let mut file = Self {
            path,
            script: MigrationScript { name: name.script_name.clone(), up: String::new(), down: None },
            syntax: find_section_syntax(&text, name),
            down_path: None,
            dependencies: Vec::new(),
        };
        file.split_sections(&text, name)?;

        let directives = ScriptDirectives::parse(&text);
        if name.direction.is_none() && !directives.no_placeholders {
            file.check_no_template(&text)?;
        }

        // In goose, the directive applies to both sections.
        if file.syntax == Some(SectionSyntax::Goose) && directives.no_transaction {
            file.disable_transactions();
        }

        // A marker in a file with one direction is only a heading.
        file.syntax = file.syntax.filter(|_| name.direction.is_none());

        file.apply_settings_file(&file.path.with_added_extension("conf"))?;
        if file.has_own_directory() {
            file.apply_settings_file(&file.path.with_file_name("metadata.toml"))?;
        }
        Ok(file)
    }

    /// Returns whether the migration is a directory, as in Diesel and Prisma.
    pub(crate) fn has_own_directory(&self) -> bool {
        ["up.sql", "down.sql", "migration.sql"].iter().any(|file| self.path.ends_with(file))
    }

    fn split_sections(&mut self, text: &str, name: &FileName) -> Result<(), CliError> {
        // The up section of tern has no marker.
        let mut has_up_marker = self.syntax == Some(SectionSyntax::Tern);
        for (line, number) in text.split_inclusive('\n').zip(1..) {
            let reject = |advice: &str| {
                line_error(
                    &self.path,
                    number,
                    &format!("cannot run a script with {:?}: {advice}", line.trim_end()),
                )
            };

            // A carriage return ends a comment in PostgreSQL, but not in the other databases.
            if line.trim_end().split_once("--").is_some_and(|(_, comment)| comment.contains('\r')) {
                return Err(line_error(
                    &self.path,
                    number,
                    "a comment has a carriage return: save the file with LF or CRLF",
                ));
            }

            let directive = Directive::parse(line).map_err(reject)?;
            let MigrationScript { up, down, .. } = &mut self.script;
            match directive {
                Some(Directive::Section { syntax, direction, .. }) if self.syntax == Some(syntax) => {
                    match direction {
                        _ if name.direction.is_some_and(|named| named != direction) => {
                            return Err(reject("the file's name gives the other direction: use two files"));
                        }
                        _ if name.direction.is_some() => {}
                        Direction::Up if !has_up_marker && !has_statements(up) => has_up_marker = true,
                        Direction::Down if has_up_marker && down.is_none() => *down = Some(String::new()),
                        _ => {
                            return Err(reject(
                                "a file needs one up marker before all statements, then at most one down marker",
                            ));
                        }
                    }
                }
                Some(Directive::Section { syntax, .. }) if syntax != SectionSyntax::NodePgMigrate => {
                    return Err(reject("the file has the markers of two tools: use those of one"));
                }
                Some(Directive::StatementEnd) if self.syntax.is_some() => {
                    let section = down.as_mut().unwrap_or(up);
                    if !section.trim_end().ends_with(';') {
                        section.push(';');
                    }
                }
                Some(Directive::Depends(names)) => {
                    self.dependencies.extend(names.split_whitespace().map(|name| (name.to_owned(), number)));
                }
                _ => {}
            }
            down.as_mut().unwrap_or(up).push_str(line);
        }
        Ok(())
    }

    /// Rejects the Go templates that tern expands. A file of tern needs no marker, so unmarked files are checked too.
    fn check_no_template(&self, text: &str) -> Result<(), CliError> {
        let is_action = |rest: &str| match self.syntax {
            Some(syntax) => syntax == SectionSyntax::Tern,
            // An array literal also starts with two braces.
            None => [".", "$", "/*", "env ", "template ", "if ", "range ", "with ", "install_snapshot "]
                .iter()
                .any(|action| rest.trim_start_matches(['-', ' ']).starts_with(action)),
        };

        let Some(index) = text.lines().position(|line| line.split("{{").skip(1).any(is_action)) else {
            return Ok(());
        };
        let reason = format!(
            "templates are not expanded: write the resulting SQL. If the braces are literal, add `{NO_PLACEHOLDERS}`"
        );
        Err(line_error(&self.path, index + 1, &reason))
    }

    /// Turns the settings in Flyway's `NAME.sql.conf` or Diesel's `metadata.toml` into directives, which are published.
    fn apply_settings_file(&mut self, path: &Path) -> Result<(), CliError> {
        for (line, number) in read_optional_file(path)?.lines().zip(1..) {
            let setting = line.split('#').next().unwrap_or_default().replace([' ', '\t'], "");
            match &*setting {
                "executeInTransaction=false" | "run_in_transaction=false" => self.disable_transactions(),
                "placeholderReplacement=false" => self.script.up.extend(["\n", NO_PLACEHOLDERS]),
                ""
                | "executeInTransaction=true"
                | "run_in_transaction=true"
                | "placeholderReplacement=true"
                | "shouldExecute=true"
                | "encoding=UTF-8" => {}
                _ => {
                    let reason =
                        format!("the setting {line:?} is not supported: make the script work without it");
                    return Err(line_error(path, number, &reason));
                }
            }
        }
        Ok(())
    }

    fn disable_transactions(&mut self) {
        for section in [&mut self.script.up].into_iter().chain(&mut self.script.down) {
            if !ScriptDirectives::parse(section).no_transaction {
                section.extend(["\n", NO_TRANSACTION]);
            }
        }
    }
}

/// Returns the syntax of a file's section markers.
///
/// The markers of node-pg-migrate are also common as ordinary comments. They count only if the file has no others, if
/// its name has no direction, and if the up marker is present.
fn find_section_syntax(text: &str, name: &FileName) -> Option<SectionSyntax> {
    let mut fallback = None;
    for line in text.lines().filter(|line| line.trim_start().starts_with("--")) {
        let Ok(Some(Directive::Section { syntax, direction, .. })) = Directive::parse(line) else { continue };
        if syntax != SectionSyntax::NodePgMigrate {
            return Some(syntax);
        }
        if direction == Direction::Up && name.direction.is_none() {
            fallback = Some(syntax);
        }
    }
    fallback
}

fn read_utf8(path: &Path) -> Result<String, CliError> {
    let text = String::from_utf8(fs::read(path).map_err(io_error("read", path))?).map_err(|error| {
        let read = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = read.split(|byte| *byte == b'\n').count();
        line_error(path, line, "this is not UTF-8; save the file in that encoding")
    })?;

    // Strip the byte order mark that some editors write. It would hide a directive on the first line, and the database
    // rejects it.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}
