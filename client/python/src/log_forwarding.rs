//! Forwards the client's log events to Python's `logging`. A socket decouples the two, because a Python handler may
//! take any lock.

use std::{
    cell::OnceCell,
    io::{self, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
};

use tracing::{Event, Level, Metadata, Subscriber, span};
use tracing_subscriber::fmt::{
    FormatFields as _,
    format::{DefaultFields, Writer},
};

thread_local! {
    /// Each connection's thread has its own sink, so a forked child never uses its parent's.
    static SINK: OnceCell<LogSink> = const { OnceCell::new() };
}

/// Receives one line per event: a `logging` level, a space and the message. Lines are dropped while the socket is full.
pub(crate) struct LogSink(UnixStream);

impl LogSink {
    /// Creates a sink. Also returns the socket's reading end.
    pub(crate) fn new() -> io::Result<(Self, UnixStream)> {
        let _is_set_already = tracing::subscriber::set_global_default(LoggingBridge);
        let (sink, lines) = UnixStream::pair()?;
        sink.set_nonblocking(true)?;
        Ok((Self(sink), lines))
    }

    /// Sends all log events of the current thread to this sink.
    pub(crate) fn install_for_thread(self) {
        SINK.with(|sink| _ = sink.set(self));
    }
}

impl Drop for LogSink {
    fn drop(&mut self) {
        // Shut down explicitly, because a forked child may also have the socket open.
        let _is_gone = self.0.shutdown(Shutdown::Both);
    }
}

struct LoggingBridge;

impl Subscriber for LoggingBridge {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("sequor") && *metadata.level() <= Level::DEBUG
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            Level::INFO => 20,
            _ => 10,
        };

        let mut text = String::new();
        if DefaultFields::new().format_fields(Writer::new(&mut text), event).is_ok() {
            let line = format!("{level} {}\n", text.replace('\n', " "));
            let _is_ending =
                SINK.try_with(|sink| sink.get().map(|LogSink(sink)| (&*sink).write(line.as_bytes())));
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
