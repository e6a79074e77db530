//! The command line of `sequor kv`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{
    ValueEnum,
    builder::{OsStringValueParser, TypedValueParser},
};

use sequor_client::{
    Kv, KvError,
    protocol::{Offset, Reads, Revision},
};

use super::script;
use sequor_cli_common::global::{Shape, duration, lease_lifetime, number};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each transaction that changes keys makes a new revision. Earlier revisions can be read for an hour, or until they \
are compacted; `sequor kv retain` changes the hour. Keys and values are bytes. For a VALUE of `-`, the command reads \
the value from standard input, byte for byte: `printf %s 5 | sequor kv put n -` stores no line feed, and `echo 5` does.

Exit code 3: the key does not exist, or a condition did not hold.

Examples:
  sequor kv put config/mode fast
  sequor kv get config/mode
  sequor kv create deployed/42 \"$(hostname)\" && ./deploy 42
  sequor kv cas counter 41 42
  sequor kv range --prefix config/
  sequor kv watch --prefix config/ --snapshot -o json
  sequor kv txn < transaction")]
pub(crate) struct KvArgs {
    #[command(subcommand)]
    pub(super) command: KvCommand,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum KvCommand {
    /// Set the value of a key.
    #[command(after_help = "\
Without --ttl and --lease, the key stays for ever, also if it had a time to live before.

Examples:
  sequor kv put config/mode fast
  sequor kv put picture - < picture.png
  sequor kv put alive/web-1 yes --ttl 30s             deleted after 30 s, unless you put it again")]
    Put {
        #[command(flatten)]
        pair: Pair,
        #[command(flatten)]
        life: Life,
        #[command(flatten)]
        output: Said,
    },
    /// Print the value of a key.
    #[command(after_help = "\
Exit code 3: there is no such key, or the log has no record at the offset of --at-offset.

Examples:
  sequor kv get config/mode
  sequor kv get config/mode --at 17                   the value at revision 17
  sequor kv get config/mode --at-offset 5000          the value when record 5000 was written
  sequor kv get config/mode --stale                   from any broker, even without a leader
  sequor kv get picture -o raw > picture.png          byte for byte, without a line feed
  sequor kv get config/mode -o json | jq .modified    the revision that wrote the value")]
    Get {
        /// The key.
        #[arg(value_parser = key())]
        key: OsString,
        #[command(flatten)]
        when: When,
        /// How to print the value.
        #[arg(short, long, default_value = "text")]
        output: Format,
    },
    /// List keys and values in byte order of the keys.
    #[command(
        alias = "list",
        after_help = "\
Without FROM and --prefix, the command lists all keys. All listed values belong to the same revision. If somebody \
compacts that revision before a long list is complete, the command ends with an error: run it again.

With -o json, `newest` is the newest revision at the time of the answer: `sequor kv watch --from` the next one goes on there.

Examples:
  sequor kv range --prefix config/
  sequor kv range a c                                 from a up to, not including, c
  sequor kv range --prefix jobs/ --limit 1 --descending -o json"
    )]
    Range {
        /// First key of the range. Default: the first key of all.
        #[arg(conflicts_with = "prefix")]
        from: Option<OsString>,
        /// End of the range: the first key that is not listed. Default: after the last key of all.
        #[arg(requires = "from")]
        until: Option<OsString>,
        /// Only keys with this prefix.
        #[arg(long)]
        prefix: Option<OsString>,
        #[command(flatten)]
        when: When,
        /// Maximum number of keys to list.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        /// List in descending order, the last key first.
        #[arg(long)]
        descending: bool,
        /// Leave the values out.
        #[arg(long)]
        keys_only: bool,
        /// Print only the number of keys.
        #[arg(long, conflicts_with_all = ["limit", "descending", "keys_only", "output"])]
        count: bool,
        /// How to print the keys: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Set the value of a key only if the key does not exist.
    #[command(after_help = "\
Examples:
  sequor kv create deployed/42 \"$(hostname)\" && ./deploy 42    only one machine deploys")]
    Create {
        #[command(flatten)]
        pair: Pair,
        #[command(flatten)]
        output: Said,
    },
    /// Set the value of a key only if nobody has changed it since a revision.
    #[command(after_help = "\
The key keeps its lease: if it was put with --ttl, it ends at the same time as before.

Examples:
  sequor kv update config/mode safe --revision 17")]
    Update {
        #[command(flatten)]
        pair: Pair,
        /// The revision that wrote the current value: `modified` in `sequor kv get -o json`.
        #[arg(long, value_parser = number)]
        revision: u64,
        #[command(flatten)]
        output: Said,
    },
    /// Compare-and-set: set the value of a key only if it has the expected value.
    #[command(after_help = "\
A shell drops the line feed at the end of \"$(sequor kv get KEY)\". For a value that ends with one, use `sequor kv update`.

The key keeps its lease: if it was put with --ttl, it ends at the same time as before.

Examples:
  sequor kv cas counter 41 42
  sequor kv cas counter --absent 1                    only if the key does not exist")]
    Cas {
        /// The key.
        #[arg(value_parser = key())]
        key: OsString,
        /// The value that the key must have now. A `-` is taken literally here.
        #[arg(allow_negative_numbers = true, required_unless_present = "absent")]
        expected: Option<OsString>,
        /// The new value. `-`: read it from standard input.
        #[arg(allow_negative_numbers = true, required_unless_present = "absent")]
        new: Option<OsString>,
        /// Set this value if the key does not exist.
        #[arg(long, value_name = "NEW", allow_negative_numbers = true, conflicts_with_all = ["expected", "new"])]
        absent: Option<OsString>,
        #[command(flatten)]
        output: Said,
    },
    /// Add to a counter, and print its new value.
    #[command(after_help = "\
A counter is a key whose value is a whole number from 0 to 18446744073709551615. A missing key counts as 0. Any number \
of clients can add at once, and each gets another sum. The key keeps its time to live.

Exit code 3: the value is no such number, or the sum would be none. Nothing was written.

Examples:
  sequor kv add visits                                adds 1
  sequor kv add seats -2 && echo booked               never goes below 0")]
    Add {
        /// The key.
        #[arg(value_parser = key())]
        key: OsString,
        /// What to add.
        #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        output: Said,
    },
    /// Delete keys.
    #[command(after_help = "\
Examples:
  sequor kv del config/mode
  sequor kv del --prefix jobs/old/")]
    Del {
        /// The key.
        #[arg(required_unless_present = "prefix", value_parser = key())]
        key: Option<OsString>,
        /// Delete all keys with this prefix, in one transaction.
        #[arg(long, conflicts_with = "key")]
        prefix: Option<OsString>,
        /// Delete every key, if the prefix is empty.
        #[arg(long, requires = "prefix")]
        yes: bool,
        #[command(flatten)]
        output: Said,
    },
    /// List the earlier values of a key, the newest first.
    #[command(after_help = "\
Examples:
  sequor kv history config/mode
  sequor kv history config/mode -o json | jq -r .value")]
    History {
        /// The key.
        #[arg(value_parser = key())]
        key: OsString,
        /// How to print the history.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Print every change of keys as it happens, also across changes of leader.
    #[command(after_help = "\
Each line has the revision, `put` or `del`, the key and its value. The watch prints each change exactly once. If a \
compaction has removed changes that it still had to print, it prints the line `begin`, and then the current values \
as `put`. After `begin`, forget everything that came before.

With -o json there are two more kinds of line: {\"begin\":true}, and {\"until\":N} when all changes up to revision N \
are printed.

Examples:
  sequor kv watch --prefix config/
  sequor kv watch --prefix config/ --snapshot         the current values, then every change
  sequor kv watch jobs/done --count 1                 wait for the next change")]
    Watch {
        /// The key to watch. Without KEY and --prefix: all keys.
        #[arg(value_parser = key())]
        key: Option<OsString>,
        /// Watch all keys with this prefix.
        #[arg(long, conflicts_with = "key")]
        prefix: Option<OsString>,
        /// Start with the changes of this revision. Default: only new changes.
        #[arg(long, value_name = "REVISION", value_parser = number)]
        from: Option<u64>,
        /// Print the current values first.
        #[arg(long, conflicts_with = "from")]
        snapshot: bool,
        /// With -o json: print the previous value of the key, too.
        #[arg(long)]
        previous: bool,
        /// Stop after this number of changes.
        #[arg(short = 'n', long, value_name = "N", value_parser = number)]
        count: Option<u64>,
        /// How to print the changes.
        #[arg(short, long, default_value = "text")]
        output: Lines,
    },
    /// Remove old values from the history of keys, up to a revision.
    #[command(after_help = "\
Current values are never removed. You can repeat the command. It frees memory of the brokers; the log on their disks \
keeps every value.

Examples:
  sequor kv compact 1000")]
    Compact {
        /// The oldest revision that stays readable.
        #[arg(value_parser = number)]
        revision: u64,
    },
    /// Set how long old revisions stay readable, or print that time.
    #[command(after_help = "\
The default is one hour, and the maximum is ten years. With 0s, old revisions are removed within seconds. The time holds \
for the whole cluster. Revisions that are removed already stay removed.

Examples:
  sequor kv retain                                    print the time
  sequor kv retain 7days")]
    Retain {
        /// How long, such as 90min or 7days. A number alone is in seconds. Without it, print the current setting.
        #[arg(value_parser = duration)]
        time: Option<Duration>,
    },
    /// Run a transaction: compare, read, write and append in one atomic step.
    #[command(after_help = script::HELP)]
    Txn {
        /// File with the transaction. Default, or `-`: standard input.
        file: Option<PathBuf>,
        /// How to print the result.
        #[arg(short, long, default_value = "text")]
        output: Lines,
    },
}

/// Reads a key. No key is empty, but a variable can be.
fn key() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|key| match key.is_empty() {
        true => Err("a key has at least one byte. Is a variable not set?"),
        false => Ok(key),
    })
}

/// A key and its new value.
#[derive(Debug, clap::Args)]
pub(super) struct Pair {
    /// The key.
    #[arg(value_parser = key())]
    pub(super) key: OsString,
    /// The value. `-`: read it from standard input.
    #[arg(allow_negative_numbers = true)]
    pub(super) value: OsString,
}

/// The revision to read.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct When {
    /// Read at this revision. Default: the newest.
    #[arg(long, value_name = "REVISION", value_parser = number)]
    pub(super) at: Option<u64>,
    /// Read the revision that was the newest when the record at this offset was written. At the end of the log: the
    /// newest of all.
    #[arg(long, value_name = "OFFSET", value_parser = number, conflicts_with = "at")]
    pub(super) at_offset: Option<u64>,
    /// Read from any broker, even without a leader. The answer may be out of date.
    #[arg(long, conflicts_with = "at_offset")]
    pub(super) stale: bool,
}

impl When {
    /// The keys with this kind of read, and the revision to read at.
    pub(super) async fn of(self, kv: &Kv) -> Result<(Kv, Option<Revision>), KvError> {
        let at = match self.at_offset {
            Some(offset) => Some(kv.revision_at(Offset(offset)).await?),
            None => self.at.map(Revision),
        };
        // An old revision is the same on every broker. The first connected broker answers, which saves a way to the
        // leader.
        Ok((kv.reading(if self.stale { Reads::Stale } else { Reads::Any }), at))
    }
}

/// How long a key lives.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Life {
    /// Delete the key after this time, from 500ms to 10years.
    #[arg(long, value_name = "TIME", value_parser = lease_lifetime)]
    pub(super) ttl: Option<Duration>,
    /// Delete the key when this lease ends: see `sequor lease`.
    #[arg(long, value_name = "N", value_parser = number, conflicts_with = "ttl")]
    pub(super) lease: Option<u64>,
}

/// How to print the result of a write.
#[derive(Debug, clap::Args)]
pub(super) struct Said {
    /// How to print the result.
    #[arg(short, long, default_value = "text")]
    pub(super) output: Lines,
}

/// How to print a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// The value and a line feed.
    Text,
    /// The value, byte for byte.
    Raw,
    /// The value and the metadata of the key.
    Json,
}

/// How to print lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Lines {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}
