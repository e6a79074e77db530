//! A folder of migrations, with the file names that other tools use, so that a team need not rename anything.
//!
//! | tool | files |
//! |---|---|
//! | golang-migrate, sqlx | `0001_name.up.sql`, `0001_name.down.sql` |
//! | sqlx, refinery | `0001_name.sql`, `V1__name.sql` |
//! | goose, dbmate | `0001_name.sql` with `-- +goose Up`, `-- +goose Down`; `-- migrate:up`, `-- migrate:down` |
//! | Flyway | `V1.2__name.sql`, `U1.2__name.sql` |
//!
//! Their order is that of their numbers, unless the file `sequor.order` says another one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit::{Exit, Failure};
use sequor_jobs::Script;
use unicode_normalization::UnicodeNormalization as _;

/// Which way a file leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Up,
    Down,
}

/// What the name of a file says.
#[derive(Debug, PartialEq, Eq)]
struct Name {
    /// The parts of its number.
    version: Vec<u64>,
    /// What it is called in the log.
    name: String,
    way: Way,
}

/// The file with the order of a folder: a script on each line.
const ORDER: &str = "sequor.order";

/// The name of a script in the one form that counts. A Mac writes `ö` as two signs, and others as one.
pub(crate) fn name(text: &str) -> String {
    text.nfc().collect()
}

fn cannot(what: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Exit::Usage.because(format!("cannot {what} {}", path.display())).caused_by(&error)
}

fn wrong(path: &Path, what: &str) -> Failure {
    Exit::Usage.because(format!("{}{what}", path.display()))
}

/// Writes the order of scripts into their folder, for whoever begins with a new name.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn save_order<'a>(
    folder: &Path,
    names: impl Iterator<Item = &'a str>,
) -> Result<PathBuf, Failure> {
    let path = folder.join(ORDER);
    let text: String = names.map(|name| format!("{name}\n")).collect();
    fs::write(&path, text).map_err(cannot("write", &path))?;
    Ok(path)
}

/// Brings scripts into the order that their folder says. Those that it does not name come last.
fn order(folder: &Path, scripts: &mut [Script]) -> Result<(), Failure> {
    let path = folder.join(ORDER);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => name(&read.map_err(cannot("read", &path))?),
    };
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let names: BTreeSet<_> = scripts.iter().map(|script| &*script.name).collect();
    if let Some(line) = lines.iter().find(|line| !names.contains(**line)) {
        return Err(Exit::Usage.because(format!(
            "{}: {line:?} is no script of this folder: write the order anew, with `sequor migrate publish --save-order`",
            path.display()
        )));
    }
    let places: BTreeMap<_, _> = lines.iter().enumerate().rev().map(|(at, line)| (*line, at)).collect();
    scripts.sort_by_key(|script| places.get(&*script.name).copied().unwrap_or(lines.len()));
    Ok(())
}

/// The scripts of a folder, in their order.
///
/// # Errors
/// If there are none, or one of them has no number.
pub(crate) fn read(folder: &Path) -> Result<Vec<Script>, Failure> {
    let mut ups: BTreeMap<(Vec<u64>, String), (String, Option<String>)> = BTreeMap::new();
    let mut downs: BTreeMap<(Vec<u64>, String), (String, PathBuf)> = BTreeMap::new();
    for entry in fs::read_dir(folder).map_err(cannot("read", folder))? {
        let path = entry.map_err(cannot("read", folder))?.path();
        let file = name(&path.file_name().unwrap_or_default().to_string_lossy());
        // Other tools read subfolders.
        if path.is_dir() {
            let mut within = fs::read_dir(&path).map_err(cannot("read", &path))?.flatten();
            if within.any(|entry| is_script(&entry.file_name().to_string_lossy())) {
                return Err(wrong(&path, " has scripts, too, and subfolders are not read: move them up"));
            }
        }
        if !is_script(&file) {
            continue;
        }
        if file.starts_with("R__") {
            return Err(wrong(&path, ": repeatable migrations are not supported; give it a number"));
        }
        let Some(Name { version, name, way }) = Name::read(&file) else {
            let what = ": a migration has a number at the beginning of its name, such as 0001_create_orders.sql or \
                        V1__create_orders.sql";
            return Err(wrong(&path, what));
        };
        let text = text_of(&path)?;
        let is_new = match way {
            Way::Up => ups.insert((version, name.clone()), sections(&text)).is_none(),
            Way::Down => downs.insert((version, name.clone()), (text, path)).is_none(),
        };
        if !is_new {
            return Err(Exit::Usage.because(format!("there are two files for {name}")));
        }
    }
    for (key, (text, path)) in downs {
        let Some(up) = ups.get_mut(&key) else {
            return Err(wrong(&path, " takes something back that no other file does"));
        };
        up.1 = Some(text);
    }
    if ups.is_empty() {
        return Err(wrong(folder, " has no migrations: files such as 0001_create_orders.sql"));
    }
    let mut scripts: Vec<_> =
        ups.into_iter().map(|((_, name), (up, down))| Script { name, up, down }).collect();
    order(folder, &mut scripts)?;
    Ok(scripts)
}

/// The text of a script, if the runner can read all of it.
fn text_of(path: &Path) -> Result<String, Failure> {
    let text = String::from_utf8(fs::read(path).map_err(cannot("read", path))?).map_err(|error| {
        let read = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + read.iter().filter(|byte| **byte == b'\n').count();
        wrong(path, &format!(", line {line}: this is not UTF-8; save the file in that encoding"))
    })?;
    // Some editors begin a file with this mark. It would hide the first line from the runner, and the database
    // refuses it.
    let text = text.trim_start_matches('\u{feff}').to_owned();
    if let Some(line) = Wishes::unread(&text) {
        let what = format!(": cannot read {line:?}; write for example `-- requires: no instance below 42`");
        return Err(wrong(path, &what));
    }
    Ok(text)
}

fn is_script(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|ending| ending.eq_ignore_ascii_case("sql"))
        && !name.starts_with('.')
}

impl Name {
    fn read(file: &str) -> Option<Self> {
        let stem = &file[..file.len() - ".sql".len()];
        let (stem, way) = match stem.strip_suffix(".down") {
            Some(stem) => (stem, Way::Down),
            None => (stem.strip_suffix(".up").unwrap_or(stem), Way::Up),
        };
        // V1_2__name: with two underscores before the name, one of them divides the number.
        if let Some(rest) = stem.strip_prefix(['V', 'U']).filter(|_| stem.contains("__")) {
            let (number, title) = rest.split_once("__")?;
            let version = self::number(number)?;
            let way = if stem.starts_with('U') { Way::Down } else { way };
            return Some(Self { version, name: format!("V{number}__{title}"), way });
        }
        let digits = stem.len() - stem.trim_start_matches(|letter: char| letter.is_ascii_digit()).len();
        Some(Self { version: vec![stem[..digits].parse().ok()?], name: stem.to_owned(), way })
    }
}

/// The number at the beginning of a script's name.
pub(crate) fn version(script: &str) -> Option<Vec<u64>> {
    Name::read(&format!("{script}.sql")).map(|name| name.version)
}

/// A number as another tool writes it: 7, 0007 or 1.2.
pub(crate) fn number(text: &str) -> Option<Vec<u64>> {
    text.split(['.', '_']).map(|part| part.parse().ok()).collect()
}

/// The way there and the way back, if one file has both.
fn sections(text: &str) -> (String, Option<String>) {
    let (mut up, mut down, mut way) = (String::new(), None::<String>, Way::Up);
    for line in text.split_inclusive('\n') {
        let mark = line.trim().strip_prefix("--").map(|mark| mark.trim().to_ascii_lowercase());
        let mark = mark.as_deref().unwrap_or_default();
        if mark.starts_with("+goose up") || mark.starts_with("migrate:up") {
            way = Way::Up;
        } else if mark.starts_with("+goose down") || mark.starts_with("migrate:down") {
            way = Way::Down;
        }
        match way {
            Way::Up => up += line,
            Way::Down => *down.get_or_insert_default() += line,
        }
    }
    (up, down)
}

/// What the comments of a script ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wishes {
    /// Each statement is done by itself.
    pub(crate) apart: bool,
    /// No instance of the program may run that is older.
    pub(crate) least: Option<u64>,
}

/// How a script says which versions must not run any more.
const REQUIRES: &str = "requires:";
const BELOW: &str = "no instance below";

fn least(line: &str) -> Option<u64> {
    line.strip_prefix(REQUIRES)?.trim().strip_prefix(BELOW)?.trim().parse().ok()
}

impl Wishes {
    /// A line that seems to ask for something, and cannot be read: a script that waits for nobody would do harm.
    fn unread(script: &str) -> Option<&str> {
        script.lines().find(|line| {
            let comment = line.trim().strip_prefix("--").map(|line| line.trim().to_ascii_lowercase());
            let read = comment.as_deref().and_then(least);
            let line = line.to_ascii_lowercase();
            read.is_none() && (line.contains(BELOW) || comment.is_some_and(|wish| wish.starts_with(REQUIRES)))
        })
    }

    /// Reads them, in the words of other tools, too.
    pub(crate) fn of(script: &str) -> Self {
        let mut wishes = Self::default();
        for line in script.lines().filter_map(|line| line.trim().strip_prefix("--")) {
            let line = line.trim().to_ascii_lowercase();
            wishes.apart |= matches!(
                line.as_str(),
                "sequor: no transaction" | "no-transaction" | "+goose no transaction" | "atlas:txmode none"
            ) || (line.starts_with("migrate:up") && line.contains("transaction:false"));
            wishes.least = least(&line).max(wishes.least);
        }
        wishes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        dir
    }

    #[test]
    fn names_of_every_tool_are_read_in_the_order_of_their_numbers() {
        let dir = folder(&[
            ("10_last.sql", "10"),
            ("9_b.up.sql", "9"),
            ("9_b.down.sql", "not 9"),
            ("0002_goose.sql", "-- +goose Up\n2\n-- +goose Down\nnot 2\n"),
            ("README.md", "no script"),
        ]);
        let scripts = read(dir.path()).unwrap();
        let names: Vec<_> = scripts.iter().map(|script| script.name.as_str()).collect();
        assert_eq!(names, ["0002_goose", "9_b", "10_last"]);
        assert_eq!(scripts[0].down.as_deref(), Some("-- +goose Down\nnot 2\n"));
        assert_eq!((scripts[1].up.as_str(), scripts[1].down.as_deref()), ("9", Some("not 9")));

        let dir = folder(&[("V1.10__c.sql", ""), ("V1_9__b.sql", ""), ("V1__a.sql", ""), ("U1__a.sql", "x")]);
        let scripts = read(dir.path()).unwrap();
        let names: Vec<_> = scripts.iter().map(|script| script.name.as_str()).collect();
        assert_eq!(names, ["V1__a", "V1_9__b", "V1.10__c"]);
        assert_eq!(scripts[0].down.as_deref(), Some("x"));
    }

    #[test]
    fn a_folder_can_say_its_order() {
        let dir = folder(&[("1_a.sql", ""), ("2_late.sql", ""), ("3_c.sql", ""), ("4_new.sql", "")]);
        save_order(dir.path(), ["1_a", "3_c", "2_late"].into_iter()).unwrap();
        let names: Vec<_> = read(dir.path()).unwrap().into_iter().map(|script| script.name).collect();
        assert_eq!(names, ["1_a", "3_c", "2_late", "4_new"]);
        fs::write(dir.path().join(ORDER), "1_a\n<<<<<<< HEAD\n").unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("\"<<<<<<< HEAD\" is no script"));
    }

    #[test]
    fn a_name_is_the_same_in_each_form_of_unicode() {
        let (one_sign, two_signs) = ("1_gr\u{f6}sse", "1_gro\u{308}sse");
        let dir = folder(&[(&format!("{two_signs}.up.sql"), ""), (&format!("{one_sign}.down.sql"), "")]);
        save_order(dir.path(), [two_signs].into_iter()).unwrap();
        let script = Script { name: one_sign.to_owned(), up: String::new(), down: Some(String::new()) };
        assert_eq!(read(dir.path()).unwrap(), [script]);
    }

    #[test]
    fn what_has_no_place_in_the_order_is_refused() {
        let told = |files: &[(&str, &str)]| read(folder(files).path()).unwrap_err().to_string();
        assert!(told(&[]).contains("has no migrations"));
        assert!(told(&[("orders.sql", "")]).contains("has a number at the beginning"));
        assert!(told(&[("R__views.sql", "")]).contains("repeatable"));
        assert!(told(&[("1_a.sql", ""), ("2_b.down.sql", "")]).contains("takes something back"));
        let dir = folder(&[]);
        fs::write(dir.path().join("1_a.sql"), b"SELECT 1;\nSELECT 'caf\xe9';\n").unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("1_a.sql, line 2: this is not UTF-8"));
        let dir = folder(&[("1_a.sql", "")]);
        fs::create_dir(dir.path().join("2026")).unwrap();
        assert!(read(dir.path()).is_ok());
        fs::write(dir.path().join("2026/2_b.sql"), "").unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("subfolders are not read"));
        let unread = [
            "-- requires: no instance below v42",
            "-- require: no instance below 42",
            "\u{200b}-- requires: no instance below 42",
            "/* requires: no instance below 42 */",
        ];
        for line in unread {
            assert!(told(&[("1_a.sql", line)]).contains("cannot read"), "{line}");
        }
    }

    #[test]
    fn comments_say_what_a_script_needs() {
        let wishes = Wishes::of("-- sequor: no transaction\n-- requires: no instance below 42\nSELECT 1;");
        assert_eq!(wishes, Wishes { apart: true, least: Some(42) });
        assert_eq!(Wishes::of("SELECT 1 -- no-transaction"), Wishes::default());
        let marked =
            read(folder(&[("1_a.sql", "\u{feff}-- requires: no instance below 42\nSELECT 1;")]).path());
        assert_eq!(Wishes::of(&marked.unwrap()[0].up).least, Some(42), "an editor has marked the file");
    }
}
