//! One item of `wal dump`: a block, an entry with its effects, or a position where a block is missing.
//!
//! The text form shows the most useful fields, most important first. The JSON form has every field.

use std::fmt::{self, Write as _};

use bytes::Bytes;
use sequor_cli_common::terminal::sanitize::sanitize;
use sequor_state::entry_effects::{EntryDataHeader, EntryDecodeError, EntryEffectIter};
use sequor_wal::{BlockKind, EntryKind, RawBlock, RawEntry, RawInvalidBlock, RawLogItem};
use serde::Serialize;

use super::{format_entry_effects::EvaluatedOpDump, validate_entries::describe_error};

/// One line of JSON output, or one or more lines of text.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(super) enum DumpLine<'a> {
    Block(BlockJson<'a>),
    Entry(EntryJson<'a>),
    Fault(FaultJson<'a>),
}

#[derive(Debug, Serialize)]
pub(super) struct BlockJson<'a> {
    file: &'a str,
    offset: u64,
    bytes: u64,
    reason: &'static str,
    entries: u32,
    first_index: u64,
    previous_term: u64,
    previous_chain: String,
    durable: u64,
    commit: u64,
    crc: String,
    hidden: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct EntryJson<'a> {
    index: u64,
    term: u64,
    kind: &'static str,
    file: &'a str,
    offset: u64,
    bytes: usize,
    chain: String,
    hidden: bool,
    #[serde(flatten)]
    envelope: Option<EntryDataHeaderJson>,
    effects: Vec<EvaluatedOpDump>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct EntryDataHeaderJson {
    log_time_ms: u64,
    wall_ms: u64,
    feature_level: u16,
}

#[derive(Debug, Serialize)]
pub(super) struct FaultJson<'a> {
    file: &'a str,
    offset: u64,
    expected: &'a str,
    found: &'a str,
    hidden: bool,
}

impl<'a> BlockJson<'a> {
    fn new(block: &'a RawBlock) -> Self {
        Self {
            file: &block.file,
            offset: block.file_offset,
            bytes: block.unpadded_bytes,
            reason: match block.kind {
                BlockKind::Follows => "follows",
                BlockKind::First => "first",
                BlockKind::Roll => "roll",
                BlockKind::Truncation => "cut",
            },
            entries: block.entry_count,
            first_index: block.prev_entry.index + 1,
            previous_term: block.prev_entry.term,
            previous_chain: hex(block.prev_entry.chained_crc),
            durable: block.durable_index,
            commit: block.commit_index,
            crc: hex(block.crc),
            hidden: block.is_hidden_by_truncation,
        }
    }
}

impl<'a> EntryJson<'a> {
    /// Converts an entry for printing, and decodes as many of its effects as possible.
    fn new(raw: &'a RawEntry, values: bool) -> Self {
        let RawEntry { file, file_offset, entry, chained_crc, is_hidden_by_truncation } = raw;
        let mut printed = Self {
            index: entry.index,
            term: entry.term,
            kind: match entry.kind {
                EntryKind::ConfChange => "conf-change",
                EntryKind::Normal if entry.data.is_empty() => "no-op",
                EntryKind::Normal => "normal",
            },
            file,
            offset: *file_offset,
            bytes: entry.data.len(),
            chain: hex(*chained_crc),
            hidden: *is_hidden_by_truncation,
            envelope: None,
            effects: Vec::new(),
            error: None,
        };

        if !entry.data.is_empty() {
            printed.error = printed
                .decode_header_and_effects(entry.data.clone(), values)
                .err()
                .map(|error| describe_error(&error));
        }
        printed
    }

    fn decode_header_and_effects(&mut self, data: Bytes, values: bool) -> Result<(), EntryDecodeError> {
        let effects = EntryEffectIter::from_entry_data(data)?;
        let EntryDataHeader { feature_level, log_time_ms, wall_ms } = effects.header;
        self.envelope = Some(EntryDataHeaderJson { log_time_ms, wall_ms, feature_level });
        for effect in effects {
            self.effects.push(EvaluatedOpDump::new(&effect?, values));
        }
        Ok(())
    }
}

impl<'a> FaultJson<'a> {
    fn new(RawInvalidBlock { corruption, is_hidden_by_truncation, .. }: &'a RawInvalidBlock) -> Self {
        let file = &corruption.file;
        let expected = &corruption.expected;
        let found = &corruption.found;
        Self { file, offset: corruption.offset, expected, found, hidden: *is_hidden_by_truncation }
    }
}

impl<'a> DumpLine<'a> {
    /// Converts an item of a segment for printing. Includes the keys and values of records if `values` is true.
    pub(super) fn new(item: &'a RawLogItem, values: bool) -> Self {
        match item {
            RawLogItem::Block(block) => Self::Block(BlockJson::new(block)),
            RawLogItem::Entry(entry) => Self::Entry(EntryJson::new(entry, values)),
            RawLogItem::Fault(fault) => Self::Fault(FaultJson::new(fault)),
        }
    }

    /// Formats the item as one or more lines of text.
    pub(super) fn render_text(&self) -> String {
        let mut text = String::new();
        let written = match self {
            Self::Block(block) => block.write_text(&mut text),
            Self::Entry(entry) => entry.write_text(&mut text),
            Self::Fault(FaultJson { file, offset, expected, found, hidden }) => {
                let expected = sanitize(expected);
                let found = sanitize(found);
                writeln!(
                    text,
                    "fault {file} offset={offset} expected={expected:?} found={found:?}{}",
                    hidden_label_suffix(*hidden)
                )
            }
        };
        written.expect("writing to a String cannot fail");
        text
    }
}

impl BlockJson<'_> {
    fn write_text(&self, text: &mut String) -> fmt::Result {
        let Self { file, offset, bytes, reason, entries, first_index, durable, commit, crc, hidden, .. } =
            self;
        writeln!(
            text,
            "block {file} offset={offset} bytes={bytes} reason={reason} entries={entries} \
             first_index={first_index} durable={durable} commit={commit} crc={crc}{}",
            hidden_label_suffix(*hidden)
        )
    }
}

impl EntryJson<'_> {
    fn write_text(&self, text: &mut String) -> fmt::Result {
        let Self { index, term, kind, offset, bytes, chain, envelope, effects, error, hidden, .. } = self;
        write!(
            text,
            "  entry index={index} term={term} kind={kind} offset={offset} bytes={bytes} chain={chain}"
        )?;
        if let Some(EntryDataHeaderJson { log_time_ms, wall_ms, feature_level: level }) = envelope {
            write!(text, " log_time_ms={log_time_ms} wall_ms={wall_ms} feature_level={level}")?;
        }
        writeln!(text, "{}", hidden_label_suffix(*hidden))?;
        effects.iter().try_for_each(|effect| write!(text, "{effect}"))?;
        error.iter().try_for_each(|error| writeln!(text, "    error={:?}", sanitize(error)))
    }
}

fn hidden_label_suffix(hidden: bool) -> &'static str {
    if hidden { " hidden" } else { "" }
}

fn hex(number: u32) -> String {
    format!("{number:#010x}")
}
