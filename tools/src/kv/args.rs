//! The command line of `sequor kv`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use bytesize::ByteSize;
use clap::{
    ArgGroup, ValueEnum,
    builder::{OsStringValueParser, TypedValueParser},
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::{OutputFormat, parse_duration, parse_lease_ttl, parse_number},
};
use sequor_client::{
    KeyRange, Kv, KvError,
    protocol::{Offset, ReadConsistency, Revision},
};

use super::{input::arg_to_bytes, txn_script};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each transaction that changes keys creates a new revision. Old revisions stay readable for one hour, or until they \
are compacted; `sequor kv retain` changes the retention time. Keys and values are bytes. For a VALUE of `-`, the \
command reads the value from standard input, byte for byte: `printf %s 5 | sequor kv put n -` stores no newline, but \
`echo 5` does.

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
Without --ttl or --lease, the key never expires, even if it had a TTL before.

Examples:
  sequor kv put config/mode fast
  sequor kv put picture - < picture.png
  sequor kv put alive/web-1 yes --ttl 30s             deleted after 30 s, unless you put it again")]
    Put {
        #[command(flatten)]
        pair: KeyValueArgs,
        #[command(flatten)]
        life: ExpiryArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print the value of a key, or all keys with a prefix.
    #[command(after_help = "\
With --prefix, the command prints each key and its value on two lines, as etcdctl does. It succeeds even if no key \
matches. `sequor kv range` prints a table.

Exit code 3: there is no such key, or the log has no record at the offset of --at-offset.

Examples:
  sequor kv get config/mode
  sequor kv get --prefix config/
  sequor kv get config/mode --at 17                   the value at revision 17
  sequor kv get config/mode --at-offset 5000          the value when record 5000 was written
  sequor kv get config/mode --stale                   from any broker, even without a leader
  sequor kv get picture -o raw > picture.png          byte for byte, without a newline
  sequor kv get config/mode -o json | jq .modified    the revision that wrote the value")]
    #[command(group = KeyOrPrefixArgs::required_arg_group())]
    Get {
        #[command(flatten)]
        keys: KeyOrPrefixArgs,
        /// With --prefix: omit the values.
        #[arg(long, requires = "prefix")]
        keys_only: bool,
        #[command(flatten)]
        when: ReadArgs,
        /// Output format.
        #[arg(short, long, default_value = "text")]
        output: ValueFormat,
    },
    /// List keys and values in byte order of the keys.
    #[command(
        alias = "list",
        after_help = "\
Without FROM and --prefix, the command lists all keys. All values are read at the same revision. If that revision is \
compacted before a long list is complete, the command fails: run it again.

With -o json, `current_revision` is the revision of the store at the time of the read. Pass the next revision to \
`sequor kv watch --from` to follow all later changes.

Examples:
  sequor kv range --prefix config/
  sequor kv range a c                                 from a up to, not including, c
  sequor kv range --prefix jobs/ --limit 1 --descending -o json"
    )]
    Range {
        /// Start of the range (inclusive). Default: the first key.
        #[arg(conflicts_with = "prefix")]
        from: Option<OsString>,
        /// End of the range (exclusive). Default: after the last key.
        #[arg(requires = "from")]
        until: Option<OsString>,
        /// Only keys with this prefix.
        #[arg(long)]
        prefix: Option<OsString>,
        #[command(flatten)]
        when: ReadArgs,
        /// Maximum number of keys to list.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        /// List in descending order, the last key first.
        #[arg(long)]
        descending: bool,
        /// Omit the values.
        #[arg(long)]
        keys_only: bool,
        /// Print only the number of keys.
        #[arg(long, conflicts_with_all = ["limit", "descending", "keys_only", "output"])]
        count: bool,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Set the value of a key only if the key does not exist.
    #[command(after_help = "\
Examples:
  sequor kv create deployed/42 \"$(hostname)\" && ./deploy 42    only one machine deploys")]
    Create {
        #[command(flatten)]
        pair: KeyValueArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Set the value of a key only if it was last modified at the given revision.
    #[command(after_help = "\
The key keeps its lease: if it was put with --ttl, its expiry time does not change.

Examples:
  sequor kv update config/mode safe --revision 17")]
    Update {
        #[command(flatten)]
        pair: KeyValueArgs,
        /// The revision that wrote the current value: `modified` in `sequor kv get -o json`.
        #[arg(long, value_parser = parse_number)]
        revision: u64,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Compare-and-set: set the value of a key only if it has the expected value.
    #[command(after_help = "\
A shell strips the trailing newline from \"$(sequor kv get KEY)\". For a value that ends with one, use `sequor kv \
update`.

The key keeps its lease: if it was put with --ttl, its expiry time does not change.

Examples:
  sequor kv cas counter 41 42
  sequor kv cas counter --absent 1                    only if the key does not exist")]
    Cas {
        /// The key.
        #[arg(value_parser = non_empty_key_parser())]
        key: OsString,
        /// The value that the key must have now. A `-` is taken literally here.
        #[arg(allow_negative_numbers = true, required_unless_present = "absent")]
        expected: Option<OsString>,
        /// The new value. `-`: read it from standard input.
        #[arg(allow_negative_numbers = true, required_unless_present = "absent")]
        new: Option<OsString>,
        /// If the key does not exist, create it with this value.
        #[arg(long, value_name = "NEW", allow_negative_numbers = true, conflicts_with_all = ["expected", "new"])]
        absent: Option<OsString>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Add to a counter, and print its new value.
    #[command(after_help = "\
A counter is a key whose value is an integer from 0 to 18446744073709551615. A missing key counts as 0. Any number \
of clients can add concurrently, and each gets its own result. The key keeps its TTL.

Exit code 3: the value is not such an integer, or the sum would be out of range. Nothing was written.

Examples:
  sequor kv add visits                                adds 1
  sequor kv add seats -2 && echo booked               never goes below 0")]
    Add {
        /// The key.
        #[arg(value_parser = non_empty_key_parser())]
        key: OsString,
        /// Amount to add. May be negative.
        #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a key, or all keys with a prefix in one transaction.
    #[command(after_help = "\
Examples:
  sequor kv del config/mode
  sequor kv del --prefix jobs/old/")]
    #[command(group = KeyOrPrefixArgs::required_arg_group())]
    Del {
        #[command(flatten)]
        keys: KeyOrPrefixArgs,
        /// Confirm deleting every key when the prefix is empty.
        #[arg(long, requires = "prefix")]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the previous values of a key, newest first.
    #[command(after_help = "\
Examples:
  sequor kv history config/mode
  sequor kv history config/mode -o json | jq -r .value")]
    History {
        /// The key.
        #[arg(value_parser = non_empty_key_parser())]
        key: OsString,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Print changes to keys as they happen. The watch survives leader changes.
    #[command(after_help = "\
Without KEY and --prefix, the command watches all keys.

Each line has the revision, `put` or `del`, the key and its value. The watch prints each change exactly once. If \
changes were compacted before the watch could print them, it prints the line `begin`, followed by a snapshot of the \
current values as `put` lines. After `begin`, discard all earlier state.

With -o json there are two more kinds of line: {\"begin\":true}, and {\"until\":N} once all changes up to revision N \
have been printed.

Examples:
  sequor kv watch --prefix config/
  sequor kv watch --prefix config/ --snapshot         the current values, then every change
  sequor kv watch jobs/done --count 1                 wait for the next change")]
    Watch {
        #[command(flatten)]
        keys: KeyOrPrefixArgs,
        /// Start at this revision. Default: only new changes.
        #[arg(long, value_name = "REVISION", value_parser = parse_number)]
        from: Option<u64>,
        /// Print the current values first.
        #[arg(long, conflicts_with = "from")]
        snapshot: bool,
        /// With -o json: print the previous value of the key, too.
        #[arg(long)]
        previous: bool,
        /// Exit after N changes.
        #[arg(short = 'n', long, value_name = "N", value_parser = parse_number)]
        count: Option<u64>,
        /// Output format.
        #[arg(short, long, default_value = "text")]
        output: LineFormat,
    },
    /// Discard the history of keys before a revision.
    #[command(after_help = "\
Current values are never removed. The command is idempotent. It frees memory on the brokers, and lets them delete \
the segments that only the history has kept. `sequor kv get KEY -o json` shows the current revision.

Examples:
  sequor kv compact 1000")]
    Compact {
        /// The oldest revision that stays readable.
        #[arg(value_parser = parse_number)]
        revision: u64,
    },
    /// Set or print how long old revisions stay readable.
    #[command(after_help = "\
The default is one hour, and the maximum is ten years. With 0s, old revisions are removed within seconds. The \
setting applies to the whole cluster. Raising it does not restore removed revisions.

The oldest revisions are removed earlier if the history exceeds its size, initially 64 MiB. That is about a million \
old versions, however large their values are. ID sequences and group offsets share a further sixteenth of the size.

Examples:
  sequor kv retain                                    print the retention time and size
  sequor kv retain 7days --size 256MiB")]
    Retain {
        /// Retention time, such as 90min or 7days. A bare number means seconds. Default: print the current setting.
        #[arg(value_parser = parse_duration)]
        time: Option<Duration>,
        /// How much of each broker's memory the history may take, such as 16MiB.
        #[arg(long)]
        size: Option<ByteSize>,
    },
    /// Run a transaction: compare, read, write and append atomically.
    #[command(after_help = txn_script::HELP)]
    Txn {
        /// File with the transaction. Default, or `-`: standard input.
        file: Option<PathBuf>,
        /// Output format.
        #[arg(short, long, default_value = "text")]
        output: LineFormat,
    },
}

/// The error for an empty key, which usually comes from an unset shell variable.
const EMPTY_KEY: &str = "a key must not be empty. Is a shell variable unset?";

/// Returns a parser that rejects an empty key.
fn non_empty_key_parser() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|key| if key.is_empty() { Err(EMPTY_KEY) } else { Ok(key) })
}

// One key, or all keys with a prefix. As in etcdctl, the prefix may precede or follow the flag.
#[derive(Debug, clap::Args)]
pub(super) struct KeyOrPrefixArgs {
    /// The key.
    key: Option<OsString>,
    /// All keys with this prefix. `KEY --prefix` means the same, as in etcdctl.
    #[arg(long, num_args = 0..=1)]
    prefix: Option<Vec<OsString>>,
}

impl KeyOrPrefixArgs {
    /// Returns the group for a command that needs a key or a prefix.
    fn required_arg_group() -> ArgGroup {
        ArgGroup::new("keys").args(["key", "prefix"]).multiple(true).required(true)
    }

    /// Returns the selected keys, or all keys if there is neither a key nor a prefix.
    ///
    /// # Errors
    /// Fails if the key is empty, or if `--prefix` does not have exactly one prefix.
    pub(super) fn into_key_range(self) -> Result<KeyRange, CliError> {
        match (self.key, self.prefix) {
            (None, None) => Ok(KeyRange::all()),
            (Some(key), None) if key.is_empty() => Err(CliExitCode::Usage.with_message(EMPTY_KEY)),
            (Some(key), None) => Ok(KeyRange::One(arg_to_bytes(key))),
            (key, Some(prefixes)) => {
                match <[_; 1]>::try_from(prefixes.into_iter().chain(key).collect::<Vec<_>>()) {
                    Ok([prefix]) => Ok(KeyRange::prefix(arg_to_bytes(prefix))),
                    Err(_none_or_several) => Err(CliExitCode::Usage
                        .with_message("--prefix needs exactly one prefix, and no other key")),
                }
            }
        }
    }
}

/// A key and its new value.
#[derive(Debug, clap::Args)]
pub(super) struct KeyValueArgs {
    /// The key.
    #[arg(value_parser = non_empty_key_parser())]
    pub(super) key: OsString,
    /// The value. `-`: read it from standard input.
    #[arg(allow_negative_numbers = true)]
    pub(super) value: OsString,
}

/// The revision and consistency of a read.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ReadArgs {
    /// Read at this revision. Default: the current revision.
    #[arg(long, value_name = "REVISION", value_parser = parse_number)]
    pub(super) at: Option<u64>,
    /// Read at the revision that was current when the record at this offset was written. The end offset means the
    /// current revision.
    #[arg(long, value_name = "OFFSET", value_parser = parse_number, conflicts_with = "at")]
    pub(super) at_offset: Option<u64>,
    /// Read from any broker, even without a leader. The result may be stale.
    #[arg(long, conflicts_with = "at_offset")]
    pub(super) stale: bool,
}

impl ReadArgs {
    /// Returns a handle with the requested read consistency, and the revision to read at.
    pub(super) async fn reader_and_revision(self, kv: &Kv) -> Result<(Kv, Option<Revision>), KvError> {
        let at = match self.at_offset {
            Some(offset) => Some(kv.revision_at(Offset(offset)).await?),
            None => self.at.map(Revision),
        };
        // Read from any broker, not only the leader. Unless `--stale` is set, that broker uses ReadIndex, so the read
        // is still linearizable.
        Ok((kv.with_reads(if self.stale { ReadConsistency::Stale } else { ReadConsistency::Any }), at))
    }
}

/// When a key expires.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ExpiryArgs {
    /// Delete the key after this time, from 500ms to 10years.
    #[arg(long, value_name = "TIME", value_parser = parse_lease_ttl)]
    pub(super) ttl: Option<Duration>,
    /// Attach the key to this lease, so that it is deleted when the lease ends: see `sequor lease`.
    #[arg(long, value_name = "N", value_parser = parse_number, conflicts_with = "ttl")]
    pub(super) lease: Option<u64>,
}

/// The output format of a write.
#[derive(Debug, clap::Args)]
pub(super) struct OutputArgs {
    /// Output format.
    #[arg(short, long, default_value = "text")]
    pub(super) output: LineFormat,
}

/// Output format of `kv get`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ValueFormat {
    /// The value, followed by a newline.
    Text,
    /// The value, byte for byte.
    Raw,
    /// The value and the metadata of the key.
    Json,
}

/// Output format for line-oriented results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LineFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}
