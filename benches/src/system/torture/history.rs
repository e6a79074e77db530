//! The history file: one JSON object per line, with an event and its time in microseconds since the start.
//!
//! ```json
//! {"at_us":15302,"event":"invoked","id":7,"producer":"writer-1","epoch":2,"first":40,"count":10,"digest":"00f1…"}
//! ```
//!
//! `sequor_sim::consistency_check` defines the events and the checker. Events are appended under a lock, so the
//! order of the lines is the order in which this process observed them.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Instant,
};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    terminal::sanitize::sanitize_path,
};
use sequor_sim::consistency_check::{HistoryCheckResult, HistoryChecker, HistoryEvent};
use serde::{Deserialize, Serialize};

/// Size of the I/O buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct HistoryLine<E> {
    at_us: u64,
    #[serde(flatten)]
    event: E,
}

/// Writes the events of a chaos test to its history file.
#[derive(Debug)]
pub(super) struct HistoryWriter {
    path: PathBuf,
    start: Instant,
    inner: Mutex<HistoryWriterState>,
}

#[derive(Debug)]
struct HistoryWriterState {
    out: BufWriter<File>,
    last_operation_id: u64,
    event_count: u64,
    /// Whether further events are discarded.
    is_closed: bool,
    /// The first write error. Nothing is written after it.
    write_error: Option<io::Error>,
}

impl HistoryWriter {
    /// Creates a new history file.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub(super) fn create(path: &Path) -> Result<Self, CliError> {
        let file = File::create(path).map_err(file_error("create", path))?;
        let out = BufWriter::with_capacity(BUFFER_BYTES, file);
        let inner = Mutex::new(HistoryWriterState {
            out,
            last_operation_id: 0,
            event_count: 0,
            is_closed: false,
            write_error: None,
        });
        Ok(Self { path: path.to_path_buf(), start: Instant::now(), inner })
    }

    /// Returns a new unique ID for an operation.
    pub(super) fn next_operation_id(&self) -> u64 {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.last_operation_id += 1;
        inner.last_operation_id
    }

    /// Records an event. A write error is reported later, by [`HistoryWriter::flush`].
    pub(super) fn record(&self, event: &HistoryEvent) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if inner.is_closed {
            return;
        }

        inner.event_count += 1;
        if inner.write_error.is_some() {
            return;
        }

        let at_us = u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX);
        let written =
            serde_json::to_writer(&mut inner.out, &HistoryLine { at_us, event }).map_err(io::Error::from);
        let written = written.and_then(|()| inner.out.write_all(b"\n"));
        inner.write_error = written.err();
    }

    /// Returns the number of recorded events, including those that could not be written.
    pub(super) fn event_count(&self) -> u64 {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).event_count
    }

    /// Flushes the history and discards all later events, such as those of clients that are still running.
    ///
    /// # Errors
    /// Returns the first write error that occurred, as [`HistoryWriter::flush`] does.
    pub(super) fn close(&self) -> Result<(), CliError> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).is_closed = true;
        self.flush()
    }

    /// Writes the buffered events to the file.
    ///
    /// # Errors
    /// Returns the first write error that occurred.
    pub(super) fn flush(&self) -> Result<(), CliError> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let flushed = match inner.write_error.take() {
            Some(failed) => Err(failed),
            None => inner.out.flush(),
        };
        flushed.map_err(file_error("write", &self.path))
    }
}

/// Reads a history and runs the checker on it.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub(super) fn check(path: &Path) -> Result<HistoryCheckResult, CliError> {
    Ok(load_into_checker(path)?.run_final_checks())
}

/// Reads the history of an unfinished run, and describes the first violation in it, if any. The final logs are unknown,
/// so only violations within the history itself are found.
///
/// # Errors
/// Fails if the file cannot be read or parsed, as [`check`] does.
pub(super) fn find_first_violation(path: &Path) -> Result<Option<String>, CliError> {
    Ok(load_into_checker(path)?.first_violation().map(ToString::to_string))
}

fn load_into_checker(path: &Path) -> Result<HistoryChecker, CliError> {
    let file = File::open(path).map_err(file_error("open", path))?;
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file);
    let mut checker = HistoryChecker::new();
    let mut line = String::new();
    let mut number = 0;
    while reader.read_line(&mut line).map_err(file_error("read", path))? > 0 {
        number += 1;
        let parsed = serde_json::from_str::<HistoryLine<HistoryEvent>>(&line);
        let parsed = parsed.map_err(|error| {
            let text = format!("line {number} of {} is not a valid history event", sanitize_path(path));
            CliExitCode::Usage.with_message(text).caused_by(&error)
        })?;
        checker.process_event(&parsed.event);
        line.clear();
    }
    Ok(checker)
}

fn file_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| wrap_action_error(format_args!("{what} the history {}", sanitize_path(path)))(error)
}

#[cfg(test)]
mod tests {
    use sequor_sim::consistency_check::{BatchSummary, GuaranteeViolation, OffsetRange, RecordDigest};

    use super::*;

    fn sample_batch_summary() -> BatchSummary {
        BatchSummary {
            offset: 0,
            producer: "p\n\"".into(),
            epoch: 1,
            first: 0,
            count: 2,
            digest: RecordDigest(u64::MAX),
        }
    }

    fn sample_events() -> Vec<HistoryEvent> {
        let BatchSummary { producer, epoch, first, count, digest, .. } = sample_batch_summary();
        let written = |id| HistoryEvent::Written {
            id,
            ranges: vec![OffsetRange { offset: 0, count: 2 }],
            duplicate: false,
        };

        vec![
            HistoryEvent::Started { brokers: 1 },
            HistoryEvent::Fault { what: "none".into() },
            HistoryEvent::Invoked { id: 1, producer: producer.clone(), epoch, first, count, digest },
            written(1),
            HistoryEvent::EndQuery { id: 2 },
            HistoryEvent::EndResponse { id: 2, end: 2 },
            HistoryEvent::Committed { producer: producer.clone(), sequence: 1, offset: Some(1), epoch: None },
            HistoryEvent::Aborted { producer: producer.clone(), sequence: 5 },
            HistoryEvent::Read { reader: 1, batch: sample_batch_summary() },
            HistoryEvent::LogBatch { broker: 1, batch: sample_batch_summary() },
            HistoryEvent::LogSkip { broker: 1, producer, first: 2, end: 6 },
            HistoryEvent::LogEnd { broker: 1, end: 2 },
        ]
    }

    fn check_events(events: &[HistoryEvent]) -> HistoryCheckResult {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let recorder = HistoryWriter::create(&path).unwrap();
        events.iter().for_each(|event| recorder.record(event));
        recorder.flush().unwrap();
        check(&path).unwrap()
    }

    #[test]
    fn history_round_trips_through_the_file() {
        let mut direct = HistoryChecker::new();
        sample_events().iter().for_each(|event| direct.process_event(event));
        let verdict = check_events(&sample_events());
        assert!(verdict.is_ok(), "{verdict:?}");
        assert_eq!(verdict, direct.run_final_checks());
        assert_eq!((verdict.stats.log_records, verdict.stats.read, verdict.stats.ends), (2, 2, 1));
    }

    #[test]
    fn missing_record_in_the_file_is_reported_as_a_loss() {
        let mut events = sample_events();
        events.remove(9);
        events[10] = HistoryEvent::LogEnd { broker: 1, end: 0 };
        let verdict = check_events(&events);
        assert!(verdict.violations.iter().any(GuaranteeViolation::is_data_loss), "{verdict:?}");
    }

    #[test]
    fn unfinished_history_is_checked_as_far_as_it_goes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let contradiction = |last: HistoryEvent| {
            let recorder = HistoryWriter::create(&path).unwrap();
            sample_events().iter().take(6).chain([&last]).for_each(|event| recorder.record(event));
            recorder.close().unwrap();
            let lines = recorder.event_count();
            recorder.record(&HistoryEvent::EndQuery { id: 9 });
            assert_eq!(recorder.event_count(), lines, "a closed recorder discards events");
            find_first_violation(&path).unwrap()
        };
        assert_eq!(contradiction(HistoryEvent::EndQuery { id: 3 }), None);
        let stale = contradiction(HistoryEvent::EndResponse { id: 8, end: 2 });
        assert!(stale.is_some_and(|message| message.contains("query 8")));
    }

    #[test]
    fn invalid_line_is_reported_with_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        std::fs::write(
            &path,
            "{\"at_us\":1,\"event\":\"end_query\",\"id\":1}\n{\"at_us\":1,\"event\":\"gone\"}\n",
        )
        .unwrap();
        let message = check(&path).unwrap_err().to_string();
        assert!(message.starts_with("line 2 of "), "{message}");
    }
}
