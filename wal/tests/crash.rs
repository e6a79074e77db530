//! Crash tests: inject a failure at every write and every sync, and compare the log with a model (a plain vector).
//!
//! A script of appends, truncations, votes, commits and write tasks runs once to count its writes and syncs. It then
//! runs once for each of them with that operation failing, followed by a power failure (any subset of unsynced sectors
//! survives), a kill (all writes survive, unsynced), or both. The recovered log must hold exactly what was synced,
//! optionally plus the one write task that was in flight.

use std::sync::Arc;

use proptest::prelude::*;
use sequor_wal::{
    Entry, EntryId, Index, LogSettings, RecoveredLog, SegmentTable, SyncError, Vote, WriteTask,
    disk::memory::MemoryDisk, open, open_with_segment_table,
};

use crate::{
    harness,
    harness::{Harness, all_entries, entry, entry_ids, known_vote, small_settings},
};

#[derive(Clone, Debug)]
enum Step {
    /// Appends `count` entries of `bytes` bytes each.
    Append {
        count: u8,
        bytes: u16,
    },
    /// Replaces the last `back` entries in a new term, except for committed ones.
    Replace {
        back: u8,
        count: u8,
        bytes: u16,
    },
    /// Votes for `candidate` in a new term.
    Vote {
        candidate: u8,
    },
    /// Commits all entries if `ahead` is set (a quorum may be ahead of this disk), and otherwise all durable entries.
    Commit {
        ahead: bool,
    },
    SyncMarker,
    /// Takes a write task and writes it without syncing.
    Write,
    /// Syncs the task that was written.
    Sync,
    /// Writes and syncs everything that is staged.
    Flush,
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..5u8, 0..900u16).prop_map(|(count, bytes)| Step::Append { count, bytes }),
        2 => (1..9u8, 1..4u8, 0..600u16)
            .prop_map(|(back, count, bytes)| Step::Replace { back, count, bytes }),
        1 => (1..4u8).prop_map(|candidate| Step::Vote { candidate }),
        1 => any::<bool>().prop_map(|ahead| Step::Commit { ahead }),
        1 => Just(Step::SyncMarker),
        3 => Just(Step::Write),
        3 => Just(Step::Sync),
        1 => Just(Step::Flush),
    ]
}

/// A state that recovery may return after a crash.
#[derive(Clone, Debug, Default, PartialEq)]
struct DurableState {
    entries: Vec<Entry>,
    vote: Vote,
}

/// A log under test, a reference model of its contents, and the model's durable state.
struct ModelCheck {
    harness: Harness,
    entries: Vec<Entry>,
    term: u64,
    synced: DurableState,
    /// The table of sealed segments after each step.
    tables: Vec<SegmentTable>,
    /// The states that result if the task in flight reaches the disk: first its vote, then its block.
    in_flight_states: Vec<DurableState>,
    task: Option<WriteTask>,
}

impl ModelCheck {
    fn new(disk: MemoryDisk) -> Self {
        Self::from_harness(Harness::open(disk, small_settings()).unwrap())
    }

    fn from_harness(harness: Harness) -> Self {
        let state = DurableState { entries: all_entries(&harness.log), vote: harness.log.vote() };
        let term = state.vote.term.max(state.entries.last().map_or(0, |entry| entry.term));
        Self {
            harness,
            entries: state.entries.clone(),
            term,
            synced: state,
            tables: Vec::new(),
            in_flight_states: Vec::new(),
            task: None,
        }
    }

    fn run(&mut self, script: &[Step]) -> Result<(), SyncError> {
        script.iter().try_for_each(|step| {
            self.harness.preallocate_spares()?;
            self.step(step)?;
            self.assert_matches_model();
            self.tables.push(self.harness.log.segment_table(Index::MAX));
            Ok(())
        })
    }

    fn step(&mut self, step: &Step) -> Result<(), SyncError> {
        match *step {
            Step::Append { count, bytes } => self.append(self.entries.len(), count, bytes),
            Step::Replace { back, count, bytes } => {
                let commit = usize::try_from(self.harness.log.commit_index()).unwrap();
                self.term += 1;
                self.append(self.entries.len().saturating_sub(usize::from(back)).max(commit), count, bytes);
            }
            Step::Vote { candidate } => {
                self.term += 1;
                self.harness.log.set_vote(Vote { term: self.term, voted_for: u64::from(candidate) });
            }
            Step::Commit { ahead: true } => self.harness.log.set_commit_index(self.harness.log.last_index()),
            Step::Commit { ahead: false } => {
                self.harness.log.set_commit_index(self.harness.log.durable_index());
            }
            Step::SyncMarker => self.harness.log.request_sync_marker(),
            Step::Write => self.write_next_task()?,
            Step::Sync => self.sync_task()?,
            Step::Flush => loop {
                self.harness.preallocate_spares()?;
                self.write_next_task()?;
                if self.task.is_none() {
                    break;
                }
                self.sync_task()?;
            },
        }
        Ok(())
    }

    fn append(&mut self, keep: usize, count: u8, bytes: u16) {
        self.term = self.term.max(1);
        self.harness.advance_term(self.term);
        self.entries.truncate(keep);
        let first = keep as Index + 1;
        let entries: Vec<Entry> = (0..u64::from(count))
            .map(|n| entry(first + n, self.term, vec![(first + n) as u8 ^ 0x5A; usize::from(bytes)]))
            .collect();
        self.entries.extend_from_slice(&entries);
        self.harness.log.append(entries).unwrap();
    }

    fn write_next_task(&mut self) -> Result<(), SyncError> {
        let Some(task) = self.harness.log.poll_write() else { return Ok(()) };
        let mut state = self.synced.clone();
        if task.has_vote() {
            state.vote = self.harness.log.vote();
            self.in_flight_states.push(state.clone());
        }

        if let Some((first, last)) = task.index_range() {
            let first = usize::try_from(first).unwrap();
            let last = usize::try_from(last).unwrap();
            state.entries.truncate(first - 1);
            state.entries.extend_from_slice(&self.entries[first - 1..last]);
        } else if task.block_bytes() > 0 {
            // A sync marker in a new segment may be the block that hides a truncated suffix.
            state.entries.truncate(usize::try_from(self.harness.log.durable_index()).unwrap());
        }

        self.in_flight_states.push(state);
        let before = self.file_contents();
        let task = self.task.insert(task);
        let written = task.write();
        for ((name, before), (_, after)) in before.iter().zip(self.file_contents()) {
            // Comparing whole chunks first is much faster in a debug build.
            let changed = before.chunks(256).zip(after.chunks(256)).filter(|(before, after)| before != after);
            let mut bytes = changed.flat_map(|(before, after)| before.iter().zip(after));
            let kept = bytes.all(|(before, after)| *before == 0 || before == after);
            assert!(kept, "bytes of {name} were overwritten");
        }
        written
    }

    fn file_contents(&self) -> Vec<(String, Vec<u8>)> {
        let names = (1..100).map(harness::segment_file_name);
        names.filter_map(|name| Some((name.clone(), self.harness.disk.file_content(&name)?))).collect()
    }

    fn sync_task(&mut self) -> Result<(), SyncError> {
        let Some(task) = self.task.take() else { return Ok(()) };
        self.harness.log.handle_synced(task.sync()?);
        self.synced = self.in_flight_states.pop().unwrap();
        self.in_flight_states.clear();
        Ok(())
    }

    /// Asserts that the in-memory log equals the model.
    fn assert_matches_model(&self) {
        let log = &self.harness.log;
        assert_eq!(all_entries(log), self.entries);
        assert_eq!(log.last_index(), self.entries.len() as Index);

        for (entry, position) in self.entries.iter().zip(entry_ids(&self.entries)) {
            assert_eq!(log.term(entry.index), Some(entry.term));
            assert_eq!(log.entry_id(entry.index).unwrap(), Some(position));
            assert_eq!(log.entry(entry.index).unwrap(), *entry);
        }

        assert_eq!(log.term(log.last_index() + 1), None);
        assert!(log.durable_index() <= log.last_index());
        let durable_bytes: usize =
            self.entries.iter().skip(log.durable_index() as usize).map(Entry::encoded_bytes).sum();
        assert_eq!(log.unsynced_bytes(), durable_bytes);

        if self.task.is_none() && log.durable_generation() == log.write_generation() {
            assert_eq!(self.synced, DurableState { entries: self.entries.clone(), vote: log.vote() });
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Write(u64),
    Sync(u64),
}

#[derive(Clone, Copy, Debug)]
enum Termination {
    Crash(u64),
    Kill,
    KillThenCrash(u64),
}

fn schedule_fault(disk: &MemoryDisk, fault: Fault) {
    match fault {
        Fault::Write(n) => disk.fail_nth_write(n),
        Fault::Sync(n) => disk.fail_nth_sync(n),
    }
}

fn terminate(disk: &MemoryDisk, end: Termination) {
    match end {
        Termination::Crash(seed) => disk.simulate_power_failure(seed),
        Termination::Kill => disk.simulate_process_kill(),
        Termination::KillThenCrash(seed) => {
            disk.simulate_process_kill();
            disk.simulate_power_failure(seed);
        }
    }
}

/// The script that runs after recovery.
const AFTER_RECOVERY: [Step; 7] = [
    Step::Append { count: 2, bytes: 300 },
    Step::Vote { candidate: 2 },
    Step::Flush,
    Step::Replace { back: 1, count: 3, bytes: 700 },
    Step::Flush,
    Step::SyncMarker,
    Step::Flush,
];

fn recover_with_table(table: &SegmentTable, disk: &MemoryDisk) -> RecoveredLog {
    let start = EntryId::before_first_entry(&harness::CLUSTER);
    let disk = Arc::new(disk.clone());
    open_with_segment_table(Some(table), start, disk, &harness::identity(), small_settings(), |_, _| {})
        .unwrap()
}

/// Runs the script until the fault fires, terminates the process, and checks the recovered log.
fn run_with_fault(script: &[Step], fault: Fault, termination: Termination) {
    let disk = MemoryDisk::new();
    let mut model = ModelCheck::new(disk.clone());
    schedule_fault(&disk, fault);
    let _result = model.run(script);
    let synced = model.synced.clone();
    let mut allowed = std::mem::take(&mut model.in_flight_states);
    allowed.push(synced);
    let tables = std::mem::take(&mut model.tables);
    terminate(&disk, termination);
    drop(model);

    // Also inject faults into the first writes and syncs of recovery itself.
    for n in 1..4 {
        for fault in [Fault::Write(n), Fault::Sync(n)] {
            schedule_fault(&disk, fault);
            if let Ok(opened) = open(Arc::new(disk.clone()), &harness::identity(), small_settings()) {
                allowed = vec![assert_allowed_state(&opened, &allowed)];
            }
            disk.simulate_power_failure(n);
        }
    }
    let opened = open(Arc::new(disk.clone()), &harness::identity(), small_settings()).unwrap();
    let state = assert_allowed_state(&opened, &allowed);
    drop(opened);

    // A state that recovery returned once must be durable.
    disk.simulate_power_failure(4);
    assert_allowed_state(
        &open(Arc::new(disk.clone()), &harness::identity(), small_settings()).unwrap(),
        std::slice::from_ref(&state),
    );

    // Recovery with an earlier segment table must return the same state, and the log must stay usable.
    for table in
        tables.iter().rev().step_by(5).take(if matches!(termination, Termination::Kill) { 2 } else { 0 })
    {
        let disk = disk.durable_copy();
        assert_allowed_state(&recover_with_table(table, &disk), std::slice::from_ref(&state));
        disk.simulate_power_failure(5);
        let mut model =
            ModelCheck::from_harness(Harness::from_recovered(disk.clone(), recover_with_table(table, &disk)));
        model.run(&AFTER_RECOVERY).unwrap();
        assert!(model.synced.entries.len() >= state.entries.len());

        let synced = model.synced;
        disk.simulate_power_failure(0);
        assert_allowed_state(
            &open(Arc::new(disk), &harness::identity(), small_settings()).unwrap(),
            &[synced],
        );
    }

    // The log accepts new writes, and the next recovery finds them.
    let mut model = ModelCheck::new(disk.clone());
    model.run(&AFTER_RECOVERY).unwrap();
    assert!(model.synced.entries.len() >= state.entries.len());
    let synced = model.synced;
    disk.simulate_power_failure(0);
    assert_allowed_state(&open(Arc::new(disk), &harness::identity(), small_settings()).unwrap(), &[synced]);
}

fn assert_allowed_state(opened: &RecoveredLog, allowed: &[DurableState]) -> DurableState {
    let RecoveredLog { log, vote, commit_index, .. } = opened;
    let state = DurableState { entries: all_entries(log), vote: known_vote(vote) };
    assert!(allowed.contains(&state), "found {state:?}\nallowed {allowed:?}");
    assert_eq!(log.vote(), state.vote);
    assert_eq!(log.durable_index(), log.last_index());
    assert!(*commit_index <= log.last_index());
    assert_eq!(
        Some(&log.last_entry_id()),
        entry_ids(&state.entries).last().or(Some(&log.entry_id(0).unwrap().unwrap()))
    );
    state
}

fn run_with_every_fault(script: &[Step], seeds: &[u64]) {
    let disk = MemoryDisk::new();
    let mut model = ModelCheck::new(disk.clone());
    let before = disk.total_counters();
    model.run(script).unwrap();

    let after = disk.total_counters();
    let writes = (1..=after.write_count - before.write_count).map(Fault::Write);
    let syncs = (1..=after.sync_count - before.sync_count).map(Fault::Sync);
    for fault in writes.chain(syncs).chain([Fault::Sync(u64::MAX)]) {
        run_with_fault(script, fault, Termination::Kill);
        for &seed in seeds {
            run_with_fault(script, fault, Termination::Crash(seed));
        }
        run_with_fault(script, fault, Termination::KillThenCrash(seeds[0]));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn recovery_returns_exactly_the_synced_state_after_any_fault(
        script in prop::collection::vec(arbitrary_step(), 1..30),
        seed in any::<u64>(),
    ) {
        run_with_every_fault(&script, &[seed, seed ^ 1, seed ^ 2]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn log_matches_the_vector_model_across_restarts(
        scripts in prop::collection::vec(prop::collection::vec(arbitrary_step(), 1..40), 1..5)) {
        let disk = MemoryDisk::new();
        for script in &scripts {
            let mut model = ModelCheck::new(disk.clone());
            model.run(script).unwrap();
            model.run(&[Step::Sync, Step::Flush]).unwrap();
            prop_assert_eq!(&model.synced.entries, &model.entries);
            disk.simulate_process_kill();
        }
    }
}

#[test]
fn long_script_survives_a_fault_at_every_write_and_sync() {
    let script: Vec<Step> = (0..10)
        .flat_map(|round| {
            [
                Step::Append { count: 3, bytes: 100 * round },
                Step::Write,
                Step::Replace { back: 2, count: 1, bytes: 50 },
                Step::Sync,
                Step::Vote { candidate: 1 },
                Step::Write,
                Step::Sync,
                Step::Commit { ahead: round % 3 == 2 },
                Step::SyncMarker,
                Step::Flush,
            ]
        })
        .collect();
    run_with_every_fault(&script, &[1, 2]);
}

#[test]
fn zero_filling_loses_no_synced_entry_in_a_power_failure() {
    let settings = LogSettings { segment_bytes: 1 << 20, ..LogSettings::default() };
    // The 32nd block is the first that is written together with zeros.
    for synced_count in 29..35 {
        let mut harness = Harness::open(MemoryDisk::new(), settings.clone()).unwrap();
        for _ in 0..synced_count {
            harness.append_synced(1, vec![7; 8000]);
        }
        let synced = all_entries(&harness.log);
        harness.log.append(vec![entry(synced_count + 1, 1, vec![8; 8000])]).unwrap();
        harness.write_without_sync();
        harness.disk.simulate_power_failure(synced_count);

        let recovered = Harness::open(harness.disk, settings.clone()).unwrap();
        assert!(all_entries(&recovered.log).starts_with(&synced), "after {synced_count} entries");
    }
}
