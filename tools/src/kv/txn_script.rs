//! Parses the text form of a transaction: one line per condition or operation, with shell quoting.
//!
//! In the JSON form, each line is an array of words, so programs need no quoting.

use std::str;

use sequor_client::{
    Compare, CompareOp, KeyRange, Op, RangeQuery, Record, Transaction,
    protocol::{LeaseId, Offset, Revision, TopicId},
};
use serde::Deserialize;

use crate::records::topic::{TOPIC_ID_REQUIRED, parse_stored_topic_name};

pub(super) const HELP: &str = "\
If all conditions below `when` hold, the brokers run the operations below `then`. Otherwise they run those below \
`else`. The transaction is atomic, and is applied only once, even if it is retried.

  when
    absent KEY
    value KEY = VALUE              also !=, < and >, as below; all are false for a key that does not exist
    version KEY = N                number of writes since the key was created; 0: it does not exist
    modified KEY = REVISION        the revision that wrote its value
    created KEY = REVISION         the revision that created it
    lease KEY = N                  the lease of the key; 0: none
    end = OFFSET                   the end of the log
    end = OFFSET --topic NAME      the end of a topic; 0: it does not exist
    end = OFFSET --topic NAME --topic-id ID
                                   also its id, which = requires for an offset above 0
  then
    put KEY VALUE
    put KEY VALUE --lease N        delete the key when the lease ends
    put KEY VALUE --keep-lease     the key keeps its lease; otherwise it never expires
    add KEY N                      add to a counter, as `sequor kv add` does
    del KEY
    get KEY
    append VALUE                   append a record to the log
    append VALUE --topic NAME      append a record to a topic
  else
    get KEY

Instead of KEY, --prefix PREFIX means all keys with this prefix. Quote words as in a shell; quotes cannot span \
lines. # starts a comment. In the JSON form, each line is an array of words: \
{\"when\":[[\"absent\",\"a\"]],\"then\":[[\"put\",\"a\",\"1\"]],\"else\":[]}

Exit code 3: a condition did not hold, and the operations below `else` were run. Or the lease given with --lease has \
ended, and nothing was done.

Examples:
  printf 'when\\n absent lock\\nthen\\n put lock me\\n append \"I have the lock\"\\n' | sequor kv txn
  sequor kv txn transaction.json -o json";

/// The JSON form of a transaction.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TxnJson {
    when: Vec<Vec<ScriptToken>>,
    then: Vec<Vec<ScriptToken>>,
    #[serde(rename = "else")]
    otherwise: Vec<Vec<ScriptToken>>,
}

/// A word of a transaction line in the JSON form. A number must be an integer, because other numbers would not keep
/// their exact digits.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a word must be a string or an integer")]
enum ScriptToken {
    Text(String),
    Number(u64),
    Negative(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TxnSection {
    When,
    Then,
    Else,
}

/// The supported conditions, each with its syntax. `OPERATIONS` lists the operations in the same way.
const CONDITIONS: [(&str, &str); 7] = [
    ("absent", "absent KEY"),
    ("value", "value KEY = VALUE"),
    ("version", "version KEY = N"),
    ("modified", "modified KEY = REVISION"),
    ("created", "created KEY = REVISION"),
    ("lease", "lease KEY = N"),
    ("end", "end = OFFSET"),
];
const OPERATIONS: [(&str, &str); 5] = [
    ("put", "put KEY VALUE"),
    ("add", "add KEY N"),
    ("del", "del KEY"),
    ("get", "get KEY"),
    ("append", "append VALUE"),
];

/// A parsed transaction, with the source text of its conditions for error messages.
#[derive(Debug, Default)]
pub(super) struct TxnScript {
    pub(super) transaction: Transaction,
    pub(super) condition_texts: Vec<String>,
}

impl TxnScript {
    fn add_statement(&mut self, section: TxnSection, words: &[String]) -> Result<(), String> {
        self.transaction = add_to_section(std::mem::take(&mut self.transaction), section, words)?;
        self.condition_texts.extend((section == TxnSection::When).then(|| words.join(" ")));
        Ok(())
    }
}

/// Parses a transaction.
///
/// # Errors
/// Returns a message that names the invalid line or item.
pub(super) fn parse(text: &[u8]) -> Result<TxnScript, String> {
    let error_at = |location: String, message: String| format!("{location}: {message}");
    let text = str::from_utf8(text).map_err(|error| {
        let line = text[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
        error_at(format!("line {line}"), "not valid UTF-8".to_owned())
    })?;
    if text.trim_start().starts_with('{') {
        return parse_json(text);
    }

    let mut script = TxnScript::default();
    let mut section = None;
    let mut is_empty = true;
    for (number, line) in (1..).zip(text.lines()) {
        let error_at = |message: String| error_at(format!("line {number}"), message);
        let words = shlex::split(line).ok_or_else(|| error_at("unterminated quote".to_owned()))?;
        section = match (&words[..], section) {
            ([], section) => section,
            ([word], _) if word == "when" => Some(TxnSection::When),
            ([word], _) if word == "then" => Some(TxnSection::Then),
            ([word], _) if word == "else" => Some(TxnSection::Else),
            (_, None) => return Err(error_at("expected `when` or `then` first".to_owned())),
            (words, Some(section)) => {
                script.add_statement(section, words).map_err(error_at)?;
                is_empty = false;
                Some(section)
            }
        };
    }
    if is_empty { Err(empty_txn_message()) } else { Ok(script) }
}

fn empty_txn_message() -> String {
    "the transaction is empty".to_owned()
}

fn parse_json(text: &str) -> Result<TxnScript, String> {
    let read: TxnJson = serde_json::from_str(text).map_err(|error| {
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default().to_owned();
        format!("line {}: {message}", error.line())
    })?;
    let sections = [(TxnSection::When, "when", read.when), (TxnSection::Then, "then", read.then)];
    let sections = sections.into_iter().chain([(TxnSection::Else, "else", read.otherwise)]);

    let mut script = TxnScript::default();
    let mut is_empty = true;
    for (section, name, lines) in sections {
        for (number, words) in (1..).zip(lines) {
            let words = words.into_iter().map(|word| match word {
                ScriptToken::Text(text) => text,
                ScriptToken::Number(number) => number.to_string(),
                ScriptToken::Negative(number) => number.to_string(),
            });
            let added = script.add_statement(section, &words.collect::<Vec<_>>());
            added.map_err(|message| format!("{name:?}, item {number}: {message}"))?;
            is_empty = false;
        }
    }
    if is_empty { Err(empty_txn_message()) } else { Ok(script) }
}

fn add_to_section(
    transaction: Transaction,
    section: TxnSection,
    words: &[String],
) -> Result<Transaction, String> {
    let known = if section == TxnSection::When { &CONDITIONS[..] } else { &OPERATIONS[..] };
    let name = words.first().map_or("", |word| word);
    let Some((_, syntax)) = known.iter().find(|(known, _)| *known == name) else {
        let known: Vec<_> = known.iter().map(|(name, _)| *name).collect();
        return Err(format!("unknown keyword `{name}`; expected one of {}", known.join(", ")));
    };

    let malformed = || format!("expected: {syntax}");
    let (words, topic_id) = match words {
        [rest @ .., flag, id] if flag == "--topic-id" && name == "end" => {
            (rest, Some(TopicId(id.parse().map_err(|_not_a_number| malformed())?)))
        }
        _ => (words, None),
    };
    let (words, topic) = match words {
        [rest @ .., flag, topic] if flag == "--topic" && ["end", "append"].contains(&name) => {
            (rest, Some(parse_stored_topic_name(topic)?))
        }
        _ => (words, None),
    };

    if section == TxnSection::When {
        return Ok(transaction.when(match (parse_condition(words).ok_or_else(malformed)?, topic) {
            (Compare::End(CompareOp::Equal, Offset(1..)), Some(_)) if topic_id.is_none() => {
                return Err(TOPIC_ID_REQUIRED.to_owned());
            }
            (Compare::End(CompareOp::Equal, end), Some(topic)) => {
                Compare::TopicUnchanged { topic, id: topic_id, end }
            }
            _ if topic_id.is_some() => {
                return Err("expected: end = OFFSET --topic NAME --topic-id ID".to_owned());
            }
            (Compare::End(is, offset), Some(topic)) => Compare::TopicEnd(topic, is, offset),
            (compare, _) => compare,
        }));
    }
    if let [_, flag, prefix] = words
        && (name, &flag[..], &prefix[..]) == ("del", "--prefix", "")
    {
        return Err("an empty prefix would delete every key: use `sequor kv del --prefix '' --yes` for that"
            .to_owned());
    }

    if let [_, value] = words
        && name == "append"
    {
        let record = Record { topic: topic.map(Into::into), ..Record::new(value.clone()) };
        let added = match section {
            TxnSection::Else => transaction.append_otherwise(&record),
            _ => transaction.append(&record),
        };
        return added.map_err(|error| error.to_string());
    }

    let step = parse_op(words).ok_or_else(malformed)?;
    Ok(if section == TxnSection::Else { transaction.otherwise(step) } else { transaction.then(step) })
}

fn parse_condition(words: &[String]) -> Option<Compare> {
    let (name, rest) = words.split_first()?;
    if name == "absent" {
        let (keys, rest) = parse_key_or_prefix(rest)?;
        return rest.is_empty().then_some(Compare::Version(keys, CompareOp::Equal, 0));
    }

    let (keys, rest) = if name == "end" {
        (None, rest)
    } else {
        parse_key_or_prefix(rest).map(|(keys, rest)| (Some(keys), rest))?
    };
    let [relation, operand] = rest else { return None };
    let relation = match &relation[..] {
        "=" => CompareOp::Equal,
        "!=" => CompareOp::NotEqual,
        "<" => CompareOp::Less,
        ">" => CompareOp::Greater,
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
        ("lease", Some(keys)) => Compare::Lease(keys, relation, LeaseId(number)),
        ("end", None) => Compare::End(relation, Offset(number)),
        _ => return None,
    })
}

fn parse_op(words: &[String]) -> Option<Op> {
    let (name, rest) = words.split_first()?;
    if let ("put", [key, value]) = (&name[..], rest)
        && key != "--prefix"
    {
        return Some(Op::put(key.clone(), value.clone()));
    }

    if let ("put", [key, value, flag, lease]) = (&name[..], rest)
        && flag == "--lease"
    {
        return Some(Op::put(key.clone(), value.clone()).with_lease(LeaseId(lease.parse().ok()?)));
    }
    if let ("put", [key, value, flag]) = (&name[..], rest)
        && flag == "--keep-lease"
    {
        return Some(Op::put(key.clone(), value.clone()).keeping_lease());
    }

    match (&name[..], parse_key_or_prefix(rest)?) {
        ("add", (KeyRange::One(key), [by])) => Some(Op::add(key, by.parse().ok()?)),
        ("del", (keys, [])) => Some(Op::delete(keys)),
        ("get", (keys, [])) => Some(Op::get(RangeQuery::new(keys))),
        _ => None,
    }
}

/// Parses a key or `--prefix PREFIX`. Also returns the remaining words.
fn parse_key_or_prefix(words: &[String]) -> Option<(KeyRange, &[String])> {
    match words {
        [flag, prefix, rest @ ..] if flag == "--prefix" => Some((KeyRange::prefix(prefix.clone()), rest)),
        [key, rest @ ..] => Some((KeyRange::one(key.clone()), rest)),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{Epoch, ProducerId, Sequence, TxnRequest};

    use super::*;

    fn parse_to_request(text: &str) -> Result<TxnRequest, String> {
        let to_request = |read: Transaction| read.into_request(ProducerId(0), Epoch(1), Sequence(0));
        parse(text.as_bytes()).map(|read| to_request(read.transaction)).map_err(|error| error.to_string())
    }

    #[test]
    fn text_and_json_forms_parse_to_the_same_transaction() {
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
        let read_text = parse_to_request(text).unwrap();
        assert_eq!(read_text, parse_to_request(json).unwrap());
        assert_eq!(read_text.when[3], Compare::End(CompareOp::Greater, Offset(7)));
        assert_eq!(read_text.then.ops, [Op::put("a", "{\"b\": 1}")]);
        assert!(read_text.then.batches.len() == 1 && read_text.otherwise.batches.is_empty());
        assert_eq!(read_text.otherwise.ops.len(), 2);
    }

    #[test]
    fn parse_errors_name_the_line_or_item() {
        for (text, expected) in [
            ("", "the transaction is empty"),
            ("{}", "the transaction is empty"),
            ("when\n", "the transaction is empty"),
            ("put a b", "line 1: expected `when` or `then` first"),
            ("then\n put a", "line 2: expected: put KEY VALUE"),
            ("then\n\n set a b", "line 3: unknown keyword `set`; expected one of put, add, del, get, append"),
            ("when\n version a = x", "line 2: expected: version KEY = N"),
            ("when\n value a == x", "line 2: expected: value KEY = VALUE"),
            ("then\n put a 'b", "line 2: unterminated quote"),
            ("{\"then\": [[\"put\", \"a\"]]}", "\"then\", item 1: expected: put KEY VALUE"),
        ] {
            assert_eq!(parse_to_request(text).unwrap_err(), expected, "{text}");
        }

        let json = parse_to_request("{\n \"then\": [],\n \"them\": []}").unwrap_err();
        assert!(json.starts_with("line 3: unknown field `them`"), "{json}");
        for number in ["1.10", "123456789012345678901", "1e3", "true", "null"] {
            let json = parse_to_request(&format!("{{\"then\": [[\"put\", \"a\", {number}]]}}")).unwrap_err();
            assert_eq!(json, "line 1: a word must be a string or an integer", "{number}");
        }
        assert_eq!(parse(b"then\n\xff").unwrap_err().to_string(), "line 2: not valid UTF-8");
    }
}
