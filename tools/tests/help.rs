//! The golden help text of every command, and the completions and man pages that are generated from the same
//! definition.
//!
//! A difference from the golden files means that the user-visible help has changed. If that is intended, run
//! `SEQUOR_GOLDEN=write cargo test help`, review the changes, and commit them.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    sync::OnceLock,
};

use sequor_test_support::find_program;
use snapbox::{Assert, Data, assert::Action};

use crate::cluster::{sequor, stderr_of};

/// Runs the program without a terminal, so that lines have their default width. Returns its stdout.
fn run_for_output(args: &[&str]) -> String {
    let output =
        sequor().env_remove("COLUMNS").env_remove("LINES").stdin(Stdio::null()).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    assert!(output.stderr.is_empty(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns an assertion that compares with a golden file, or that overwrites it if `SEQUOR_GOLDEN` is `write`.
pub(crate) fn golden_assert() -> Assert {
    let write = std::env::var("SEQUOR_GOLDEN").is_ok_and(|value| value == "write");
    Assert::new().action(if write { Action::Overwrite } else { Action::Verify })
}

/// Returns the subcommands that a help text lists.
fn listed_subcommands(help: &str) -> Vec<&str> {
    // The top-level commands are listed in several groups.
    let has_groups = help.contains("\nLog:\n");
    let (start, end) = if has_groups { ("Log:", "Options:") } else { ("Commands:", "") };
    let commands = help.lines().skip_while(|line| *line != start).skip(1);
    let commands = commands.take_while(|line| *line != end);
    // Continuation lines of a description are indented further.
    let names = commands.filter_map(|line| line.strip_prefix("  ")).filter(|line| !line.starts_with(' '));
    names.filter_map(|line| line.split(' ').next()).filter(|name| *name != "help").collect()
}

/// Returns every command with its help text, starting with the top level.
fn all_help_texts() -> Vec<(Vec<String>, String)> {
    static TEXTS: OnceLock<Vec<(Vec<String>, String)>> = OnceLock::new();
    TEXTS.get_or_init(read_help_texts).clone()
}

fn read_help_texts() -> Vec<(Vec<String>, String)> {
    let mut all: Vec<(Vec<String>, String)> = vec![(Vec::new(), run_for_output(&["--help"]))];
    let mut next = 0;
    while next < all.len() {
        let (command, help) = all[next].clone();
        for name in listed_subcommands(&help) {
            let command = [&command[..], &[name.to_owned()]].concat();
            let args: Vec<_> = command.iter().map(String::as_str).chain(["--help"]).collect();
            let help = run_for_output(&args);
            all.push((command, help));
        }
        next += 1;
    }
    all
}

#[test]
fn help_of_every_command_matches_its_golden_file() {
    let out_dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let golden = golden_assert();
    let all = all_help_texts();
    for name in ["append", "tail", "completions", "man"] {
        assert!(all.iter().any(|(command, _)| *command == [name]), "{name} is not listed");
    }
    for name in ["verify", "dump"] {
        assert!(all.iter().any(|(command, _)| *command == ["wal", name]), "wal {name} is not listed");
    }

    // The options that all commands share are kept in one page.
    let status = run_for_output(&["status", "--help"]);
    let last = "[env: SEQUOR_LOG_FORMAT=]\n";
    let shared = &status[status.find("Global options:").unwrap()..status.find(last).unwrap() + last.len()];
    for (command, help) in &all {
        let name = if command.is_empty() { "sequor".to_owned() } else { command.join("-") };
        let help = &match &*name {
            "status" => help.clone(),
            _ => help.replace(shared, "Global options: as in help-status.txt\n"),
        };
        let path = out_dir.join(format!("help-{name}.txt"));
        golden.eq(help, Data::read_from(&path, None).raw());
    }

    let found = fs::read_dir(out_dir).unwrap().count();
    assert_eq!(found, all.len(), "a golden file is left over from a command that is gone");
}

#[test]
fn help_man_page_and_image_have_the_description_of_the_manifest() {
    let description = env!("CARGO_PKG_DESCRIPTION");
    assert_eq!(run_for_output(&["--help"]).lines().next(), Some(description));
    assert!(run_for_output(&["man"]).replace("\\-", "-").contains(&format!("sequor - {description}\n")));
    assert!(include_str!("../package/image.py").contains(&format!("image.description\": \"{description}\"")));
}

#[test]
fn commands_of_other_systems_get_a_tip_instead_of_a_similar_spelling() {
    for (word, tip) in [
        ("produce", "`sequor append`"),
        ("consume", "`sequor tail`"),
        ("topics", "`sequor topic list`"),
        ("partition", "--partitions"),
    ] {
        let stderr = stderr_of(&sequor().arg(word).output().unwrap());
        assert!(stderr.contains(tip) && !stderr.contains("similar"), "{stderr}");
    }
}

#[test]
fn help_marks_the_previews() {
    let help = run_for_output(&["--help"]);
    let marked = help.lines().filter(|line| line.ends_with("(preview)"));
    let names: Vec<_> = marked.filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(names, ["transaction", "reboot-lock", "once", "run", "cron", "rotate", "gateway"]);
}

#[test]
fn every_leaf_command_has_an_example() {
    let all = all_help_texts();
    let leaves = all.iter().filter(|(_, help)| listed_subcommands(help).is_empty());
    for (command, help) in leaves {
        assert!(help.contains("Examples:\n  "), "{command:?} has no example");
        assert!(
            help.contains(&format!("sequor {}", command.join(" "))),
            "{command:?} has no example that uses it"
        );
    }
}

#[test]
fn completions_are_generated_for_every_shell() {
    for (shell, word) in
        [("bash", "complete -F _sequor"), ("zsh", "#compdef sequor"), ("fish", "complete -c sequor")]
    {
        let script = run_for_output(&["completions", shell]);
        for word in [word, "quickstart", "verify", "key-separator"] {
            assert!(script.contains(word), "{word} is not in the {shell} completions");
        }
        let Some(program) = find_program(shell) else { continue };
        let mut child = Command::new(program).arg("-n").stdin(Stdio::piped()).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), script.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "{shell} reads its script");
    }
    assert_eq!(sequor().args(["completions", "tcsh"]).output().unwrap().status.code(), Some(2));
}

#[test]
fn bash_completion_works() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("sequor.bash");
    fs::write(&script, run_for_output(&["completions", "bash"])).unwrap();

    let completed = |words: &str| {
        let words = format!(
            "source '{}'; COMP_WORDS=({words} ''); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); _sequor sequor '' ''; \
             echo \"${{COMPREPLY[@]}}\"",
            script.display()
        );
        let output = Command::new("bash").args(["--norc", "-c", &words]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let commands = completed("sequor wal");
    assert!(commands.contains("verify") && commands.contains("dump"), "{commands}");
    assert!(completed("sequor").contains("completions"));
}

#[test]
fn every_command_has_a_man_page() {
    let dir = tempfile::tempdir().unwrap();
    let out_dir = dir.path().join("share/man1");
    let summary = run_for_output(&["man", out_dir.to_str().unwrap()]);
    let pages: Vec<_> = fs::read_dir(&out_dir).unwrap().map(|page| page.unwrap().path()).collect();
    assert!(summary.starts_with(&format!("{} pages; ", pages.len())), "{summary}");
    for (command, _) in all_help_texts() {
        let name = [&["sequor".to_owned()], &command[..]].concat().join("-");
        let page = fs::read_to_string(out_dir.join(format!("{name}.1"))).unwrap();
        assert!(page.contains(&format!(".TH {name} 1")), "{page}");
        assert!(page.contains(".SH SYNOPSIS") && page.contains(".SH OPTIONS"), "{page}");
    }
    assert_eq!(pages.len(), all_help_texts().len());
    let main = run_for_output(&["man"]);
    assert_eq!(main, fs::read_to_string(out_dir.join("sequor.1")).unwrap());

    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let rejected = sequor().arg("man").arg(&file).output().unwrap();
    assert_eq!(rejected.status.code(), Some(1), "{rejected:?}");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("cannot write "), "{rejected:?}");
}
