//! Data that earlier versions have written. Every later version must read it, and compute the same states from it.
//!
//! Each subdirectory is the corpus of one version and feature level, and never changes after that release:
//!
//! | file | content |
//! |---|---|
//! | `data/*.lz4` | a data directory. Its log has every operation, and a sample of every stored type |
//! | `backup` | a backup of it |
//! | `hashes.txt` | the state hash after each entry |
//!
//! `SEQUOR_UPGRADE_CORPUS=write cargo test --workspace upgrade_corpus` writes the corpus of this build.
//! It never replaces an existing one.

mod history;
mod writer;

use std::{
    collections::BTreeSet,
    env, fs,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use lz4_flex::frame::FrameDecoder;
use sequor_broker::{
    core::CoreStartupState,
    setup::{RestoreInput, RestoreOptions},
};
use sequor_client::stored::{KeyKind, Namespace};
use sequor_state::{
    entry_effects::{
        EntryEffect, EntryEffectIter, FEATURE_LEVEL, LoggedOp, RaiseFeatureLevel, encode_entry_data,
    },
    feature_level::RequiredLevel,
    keys::kv::KeyWrite,
};
use sequor_wal::{Checkpoint, Disk, disk::mmap::MmapDisk};
use tempfile::TempDir;

/// A sample of a stored type. The name in the key is its golden file.
const SAMPLE: KeyKind = Namespace::new("corpus").kind("sample");
/// The tests of each crate check that these files have a sample of each of its types, and that it can be decoded.
const GOLDEN_FILES: [&str; 4] = [
    "client/tests/stored-values.txt",
    "client/jobs/tests/golden/stored-values.txt",
    "tools/gateway/stored-values.txt",
    "tools/migrate/state/stored-values.txt",
];

static CORPORA: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("upgrade_corpus");
    let current = root.join(format!("{}-level-{FEATURE_LEVEL}", env!("CARGO_PKG_VERSION")));
    if env::var("SEQUOR_UPGRADE_CORPUS").is_ok_and(|mode| mode == "write") {
        writer::write_corpus(&current);
    }
    assert!(current.exists(), "this version or feature level has no corpus: see {}", file!());
    fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect()
});

/// Returns each golden file with the encoded samples in it.
fn golden_samples() -> BTreeSet<(String, Bytes)> {
    let mut samples = BTreeSet::new();
    for file in GOLDEN_FILES {
        let text =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)).unwrap();
        for hex in text.split("\n\n").filter_map(|sample| sample.lines().last()) {
            let bytes = hex.split(' ').map(|byte| u8::from_str_radix(byte, 16).unwrap());
            samples.insert((file.to_owned(), bytes.collect()));
        }
    }
    samples
}

fn open_backup(corpus: &Path) -> RestoreInput<'static> {
    RestoreInput::open_backup(&corpus.join("backup")).unwrap()
}

fn expected_hashes(corpus: &Path) -> Vec<u64> {
    let text = fs::read_to_string(corpus.join("hashes.txt")).unwrap();
    text.lines().map(|line| u64::from_str_radix(&line[..16], 16).unwrap()).collect()
}

pub(crate) fn all_effects() -> impl Iterator<Item = EntryEffect> {
    // No log can raise the level while only one exists. The fuzzing seed of this sample pins its encoding.
    let op = RaiseFeatureLevel { required: RequiredLevel::new(FEATURE_LEVEL) };
    let raise = EntryEffect::RaiseFeatureLevel(LoggedOp { op, leader_assignment: () });
    let entries = CORPORA.iter().flat_map(|corpus| open_backup(corpus).source.entries.skip(1));
    entries
        .flat_map(|entry| EntryEffectIter::from_entry_data(entry.unwrap().data).unwrap().map(Result::unwrap))
        .chain([raise])
}

#[test]
fn every_entry_keeps_its_encoding_and_its_state_hash() {
    for corpus in &*CORPORA {
        let source = open_backup(corpus).source;
        let mut state = source.checkpoints[0].state().clone();
        for (entry, expected) in source.entries.map(Result::unwrap).zip(expected_hashes(corpus)).skip(1) {
            let effects = EntryEffectIter::from_entry_data(entry.data.clone()).unwrap();
            let header = effects.header;
            let effects: Vec<_> = effects.map(Result::unwrap).collect();
            assert_eq!(encode_entry_data(header, &effects), entry.data, "{corpus:?}: {effects:?}");

            assert!(state.begin_entry(entry.index, header.log_time_ms, header.wall_ms));
            effects.iter().for_each(|effect| _ = state.apply(effect).unwrap());
            assert_eq!(
                state.hash(),
                expected,
                "{corpus:?}: a new result of {effects:?} needs a new feature level"
            );
        }
    }
}

#[test]
fn broker_starts_from_each_checkpoint_and_would_write_it_identically() {
    for corpus in &*CORPORA {
        let dir = TempDir::new().unwrap();
        for file in fs::read_dir(corpus.join("data")).unwrap().map(|entry| entry.unwrap().path()) {
            let mut target = File::create(dir.path().join(file.file_stem().unwrap())).unwrap();
            io::copy(&mut FrameDecoder::new(File::open(&file).unwrap()), &mut target).unwrap();
        }

        let disk: Arc<dyn Disk> = Arc::new(MmapDisk::open(dir.path()).unwrap());
        let indexes = Checkpoint::list_indexes(&*disk).unwrap();
        assert_eq!(indexes.len(), 3);
        let newest = Checkpoint::load_latest(&*disk).unwrap().unwrap();
        for index in indexes {
            let checkpoint = Checkpoint::load(&*disk, index).unwrap().unwrap();
            let start = CoreStartupState::from_checkpoint(&checkpoint).unwrap();
            let core = writer::replay(&disk, start);
            assert_eq!(Some(core.state().hash()), expected_hashes(corpus).pop(), "{corpus:?} from {index}");
            // The previous release must read what this one writes, until the feature level is raised.
            if index == 0 {
                for section in core.checkpoint().unwrap().sections {
                    assert_eq!(Some(section.content()), newest.section(section.id), "section {}", section.id);
                }
            }
        }
    }
}

#[test]
fn backup_restores_the_last_state() {
    for corpus in &*CORPORA {
        let source = open_backup(corpus).source;
        let members = source.checkpoints[0].state().initial_config().members().to_vec();
        let now_ms = source.backup.unwrap().started_ms;
        let report = source.restore(
            &RestoreOptions { until: None, kept_namespaces: Vec::new(), now_ms },
            members,
            &[],
        );
        assert_eq!(Some(report.unwrap().point.hash()), expected_hashes(corpus).pop(), "{corpus:?}");
    }
}

#[test]
fn corpus_has_every_operation() {
    let found: BTreeSet<_> = all_effects().map(|effect| effect.name()).collect();
    assert_eq!(found, EntryEffect::NAMES.iter().copied().collect(), "add the new operation to history.rs");
}

#[test]
fn corpus_has_every_stored_type_and_no_stored_format_was_dropped() {
    let mut found = BTreeSet::new();
    for effect in all_effects() {
        if let Some(changes) = effect.key_changes()
            && let [KeyWrite::Put { key, .. }] = changes.key_writes
            && let Some((file, _)) = SAMPLE.parse(key)
        {
            found.insert((file.to_owned(), changes.concatenated_values));
        }
    }

    let golden = golden_samples();
    assert_eq!(
        found.difference(&golden).next(),
        None,
        "clusters still hold this format, so keep its golden sample"
    );
    assert_eq!(golden.difference(&found).next(), None, "write the corpus of this build: see {}", file!());
}
