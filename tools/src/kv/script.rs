//! A transaction as a text: a line for each condition and each operation, with the quoting of a shell.
//!
//! In the JSON form, each line is an array of words, so programs need no quoting.

use std::str;

use serde::Deserialize;

use sequor_client::{
    Compare, Keys, Query, Record, Relation, Step, Transaction,
    protocol::{Offset, ProducerId, Revision},
};

pub(super) const HELP: &str = "\
If all conditions below `when` hold, the brokers run the operations below `then`. Otherwise they run those below \
`else`. All of them happen in one atomic step, and only once, through all retries.

  when
    absent KEY
    value KEY = VALUE              also !=, < and >, as below; a key that does not exist meets none of them
    version KEY = N                number of writes since the key was created; 0: it does not exist
    modified KEY = REVISION        the revision that wrote its value
    created KEY = REVISION         the revision that created it
    lease KEY = N                  the lease of the key; 0: none
    end = OFFSET                   the end of the log
  then
    put KEY VALUE
    put KEY VALUE --lease N        delete the key when the lease ends
    put KEY VALUE --keep-lease     the key keeps its lease; otherwise it stays for ever
    add KEY N                      add to a counter, as `sequor kv add` does
    del KEY
    get KEY
    append VALUE                   append a record to the log
  else
    get KEY

Instead of KEY, --prefix PREFIX means all keys with this prefix. Quote words as in a shell, each line for itself. # \
begins a comment. In the JSON form, each line is an array of words: \
{\"when\":[[\"absent\",\"a\"]],\"then\":[[\"put\",\"a\",\"1\"]],\"else\":[]}

Exit code 3: a condition did not hold, and the operations below `else` were run. Or the lease of a --lease has ended, and \
nothing was done.

Examples:
  printf 'when\\n absent lock\\nthen\\n put lock me\\n append \"I have the lock\"\\n' | sequor kv txn
  sequor kv txn transaction.json -o json";

/// A transaction as JSON.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Json {
    when: Vec<Vec<Word>>,
    then: Vec<Vec<Word>>,
    #[serde(rename = "else")]
    otherwise: Vec<Vec<Word>>,
}

/// A word. JSON may give it as a whole number: others would not keep their digits.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a word has to be a string or a whole number")]
enum Word {
    Text(String),
    Number(u64),
    Negative(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    When,
    Then,
    Else,
}

/// The conditions and operations that exist.
const CONDITIONS: [(&str, &str); 7] = [
    ("absent", "absent KEY"),
    ("value", "value KEY = VALUE"),
    ("version", "version KEY = N"),
    ("modified", "modified KEY = REVISION"),
    ("created", "created KEY = REVISION"),
    ("lease", "lease KEY = N"),
    ("end", "end = OFFSET"),
];
const STEPS: [(&str, &str); 5] = [
    ("put", "put KEY VALUE"),
    ("add", "add KEY N"),
    ("del", "del KEY"),
    ("get", "get KEY"),
    ("append", "append VALUE"),
];

/// A transaction, and its conditions as they were written.
#[derive(Debug, Default)]
pub(super) struct Script {
    pub(super) transaction: Transaction,
    pub(super) conditions: Vec<String>,
}

impl Script {
    fn add(&mut self, section: Section, words: &[String], at_ms: i64) -> Result<(), String> {
        self.transaction = add(std::mem::take(&mut self.transaction), section, words, at_ms)?;
        self.conditions.extend((section == Section::When).then(|| words.join(" ")));
        Ok(())
    }
}

/// Reads a transaction. Its records get the timestamp `at_ms`, in milliseconds since 1970.
///
/// # Errors
/// With the line or the item that is wrong.
pub(super) fn parse(text: &[u8], at_ms: i64) -> Result<Script, String> {
    let wrong = |place: String, what: String| format!("{place}: {what}");
    let text = str::from_utf8(text).map_err(|error| {
        let line = text[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
        wrong(format!("line {line}"), "it is not text".to_owned())
    })?;
    if text.trim_start().starts_with('{') {
        return parse_json(text, at_ms);
    }
    let (mut script, mut section, mut is_empty) = (Script::default(), None, true);
    for (number, line) in (1..).zip(text.lines()) {
        let wrong = |what: String| wrong(format!("line {number}"), what);
        let words = shlex::split(line).ok_or_else(|| wrong("a quote is not closed".to_owned()))?;
        section = match (&words[..], section) {
            ([], section) => section,
            ([word], _) if word == "when" => Some(Section::When),
            ([word], _) if word == "then" => Some(Section::Then),
            ([word], _) if word == "else" => Some(Section::Else),
            (_, None) => return Err(wrong("it has to begin with `when` or `then`".to_owned())),
            (words, Some(section)) => {
                script.add(section, words, at_ms).map_err(wrong)?;
                is_empty = false;
                Some(section)
            }
        };
    }
    if is_empty { Err(nothing()) } else { Ok(script) }
}

fn nothing() -> String {
    "it is empty: nothing to do".to_owned()
}

fn parse_json(text: &str, at_ms: i64) -> Result<Script, String> {
    let read: Json = serde_json::from_str(text).map_err(|error| {
        let what = error.to_string();
        let what = what.split(" at line ").next().unwrap_or_default().to_owned();
        format!("line {}: {what}", error.line())
    })?;
    let sections = [(Section::When, "when", read.when), (Section::Then, "then", read.then)];
    let sections = sections.into_iter().chain([(Section::Else, "else", read.otherwise)]);
    let (mut script, mut is_empty) = (Script::default(), true);
    for (section, name, lines) in sections {
        for (number, words) in (1..).zip(lines) {
            let words = words.into_iter().map(|word| match word {
                Word::Text(text) => text,
                Word::Number(number) => number.to_string(),
                Word::Negative(number) => number.to_string(),
            });
            let added = script.add(section, &words.collect::<Vec<_>>(), at_ms);
            added.map_err(|what| format!("{name:?}, item {number}: {what}"))?;
            is_empty = false;
        }
    }
    if is_empty { Err(nothing()) } else { Ok(script) }
}

fn add(
    transaction: Transaction,
    section: Section,
    words: &[String],
    at_ms: i64,
) -> Result<Transaction, String> {
    let known = if section == Section::When { &CONDITIONS[..] } else { &STEPS[..] };
    let name = words.first().map_or("", |word| word);
    let Some((_, form)) = known.iter().find(|(known, _)| *known == name) else {
        let known: Vec<_> = known.iter().map(|(name, _)| *name).collect();
        return Err(format!("there is no `{name}` here, only {}", known.join(", ")));
    };
    let malformed = || format!("it has to be: {form}");
    if section == Section::When {
        return Ok(transaction.when(condition(words).ok_or_else(malformed)?));
    }
    if let [_, flag, prefix] = words
        && (name, &flag[..], &prefix[..]) == ("del", "--prefix", "")
    {
        return Err(
            "an empty prefix would delete every key: `sequor kv del --prefix '' --yes` does that".to_owned()
        );
    }
    if let [_, value] = words
        && name == "append"
    {
        let record = Record::new(value.clone()).with_timestamp(at_ms);
        let added = match section {
            Section::Else => transaction.append_otherwise(&record),
            _ => transaction.append(&record),
        };
        return added.map_err(|error| error.to_string());
    }
    let step = step(words).ok_or_else(malformed)?;
    Ok(if section == Section::Else { transaction.otherwise(step) } else { transaction.then(step) })
}

fn condition(words: &[String]) -> Option<Compare> {
    let (name, rest) = words.split_first()?;
    if name == "absent" {
        let (keys, rest) = keys(rest)?;
        return rest.is_empty().then_some(Compare::Version(keys, Relation::Equal, 0));
    }
    let (keys, rest) =
        if name == "end" { (None, rest) } else { keys(rest).map(|(keys, rest)| (Some(keys), rest))? };
    let [relation, operand] = rest else { return None };
    let relation = match &relation[..] {
        "=" => Relation::Equal,
        "!=" => Relation::NotEqual,
        "<" => Relation::Less,
        ">" => Relation::Greater,
        _ => return None,
    };
    if let ("value", Some(keys)) = (&name[..], &keys) {
        return Some(Compare::Value(keys.clone(), relation, operand.clone().into()));
    }
    let number = operand.parse().ok()?;
    Some(match (&name[..], keys) {
        ("version", Some(keys)) => Compare::Version(keys, relation, number),
        ("modified", Some(keys)) => Compare::Modified(keys, relation, Revision(number)),
        ("created", Some(keys)) => Compare::Created(keys, relation, Revision(number)),
        ("lease", Some(keys)) => Compare::Lease(keys, relation, ProducerId(number)),
        ("end", None) => Compare::End(relation, Offset(number)),
        _ => return None,
    })
}

fn step(words: &[String]) -> Option<Step> {
    let (name, rest) = words.split_first()?;
    if let ("put", [key, value]) = (&name[..], rest)
        && key != "--prefix"
    {
        return Some(Step::put(key.clone(), value.clone()));
    }
    if let ("put", [key, value, flag, lease]) = (&name[..], rest)
        && flag == "--lease"
    {
        return Some(Step::put(key.clone(), value.clone()).with_lease(ProducerId(lease.parse().ok()?)));
    }
    if let ("put", [key, value, flag]) = (&name[..], rest)
        && flag == "--keep-lease"
    {
        return Some(Step::put(key.clone(), value.clone()).keeping_lease());
    }
    match (&name[..], keys(rest)?) {
        ("add", (Keys::One(key), [by])) => Some(Step::add(key, by.parse().ok()?)),
        ("del", (keys, [])) => Some(Step::delete(keys)),
        ("get", (keys, [])) => Some(Step::get(Query::new(keys))),
        _ => None,
    }
}

/// Reads the keys that the next words select. Also returns the words after them.
fn keys(words: &[String]) -> Option<(Keys, &[String])> {
    match words {
        [flag, prefix, rest @ ..] if flag == "--prefix" => Some((Keys::prefix(prefix.clone()), rest)),
        [key, rest @ ..] => Some((Keys::one(key.clone()), rest)),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{Epoch, Sequence, Transact};

    use super::*;

    fn read(text: &str) -> Result<Transact, String> {
        let sealed = |read: Transaction| read.seal(ProducerId(0), Epoch(1), Sequence(0));
        parse(text.as_bytes(), 0).map(|read| sealed(read.transaction)).map_err(|error| error.to_string())
    }

    #[test]
    fn both_forms_mean_the_same() {
        let text = "
            when   # a remark
              absent 'a key'
              absent --prefix b/
              value --prefix a/ != \"x y\"
              end > 7
            then
              put a '{\"b\": 1}'
              append 'a record'
            else
              get --prefix a/
              del b";
        let json = r#"{
            "when": [["absent", "a key"], ["absent", "--prefix", "b/"], ["value", "--prefix", "a/", "!=", "x y"], ["end", ">", 7]],
            "then": [["put", "a", "{\"b\": 1}"], ["append", "a record"]],
            "else": [["get", "--prefix", "a/"], ["del", "b"]]
        }"#;
        let read_text = read(text).unwrap();
        assert_eq!(read_text, read(json).unwrap());
        assert_eq!(read_text.when[3], Compare::End(Relation::Greater, Offset(7)));
        assert_eq!(read_text.then.steps, [Step::put("a", "{\"b\": 1}")]);
        assert!(read_text.then.batch.is_some() && read_text.otherwise.batch.is_none());
        assert_eq!(read_text.otherwise.steps.len(), 2);
    }

    #[test]
    fn what_is_wrong_is_said_with_its_place() {
        for (text, expected) in [
            ("", "it is empty: nothing to do"),
            ("{}", "it is empty: nothing to do"),
            ("when\n", "it is empty: nothing to do"),
            ("put a b", "line 1: it has to begin with `when` or `then`"),
            ("then\n put a", "line 2: it has to be: put KEY VALUE"),
            ("then\n\n set a b", "line 3: there is no `set` here, only put, add, del, get, append"),
            ("when\n version a = x", "line 2: it has to be: version KEY = N"),
            ("when\n value a == x", "line 2: it has to be: value KEY = VALUE"),
            ("then\n put a 'b", "line 2: a quote is not closed"),
            ("{\"then\": [[\"put\", \"a\"]]}", "\"then\", item 1: it has to be: put KEY VALUE"),
        ] {
            assert_eq!(read(text).unwrap_err(), expected, "{text}");
        }
        let json = read("{\n \"then\": [],\n \"them\": []}").unwrap_err();
        assert!(json.starts_with("line 3: unknown field `them`"), "{json}");
        for number in ["1.10", "123456789012345678901", "1e3", "true", "null"] {
            let json = read(&format!("{{\"then\": [[\"put\", \"a\", {number}]]}}")).unwrap_err();
            assert_eq!(json, "line 1: a word has to be a string or a whole number", "{number}");
        }
        assert_eq!(parse(b"then\n\xff", 0).unwrap_err().to_string(), "line 2: it is not text");
    }
}
