//! The bounded queue of lines, and the thread that writes them. No thread holds the queue's lock during a write.

use crate::log::limit::Limiter;
use crate::log::record::{Record, Style};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tracing::Level;

/// Queued bytes at which lines are dropped.
const QUEUE_BYTES_MAX: usize = 256 << 10;
/// Additional bytes for errors, so that a flood of other lines does not displace the cause of an exit.
const ERROR_RESERVE_BYTES: usize = 64 << 10;
/// Pause before the writer tries again to report dropped lines to a stream that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a flush waits for one write.
const FLUSH_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a flush waits in total.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Queue {
    style: Style,
    state: Mutex<State>,
    /// Wakes the writer.
    has_work: Condvar,
    /// Wakes a flush.
    has_progress: Condvar,
}

#[derive(Default)]
struct State {
    limiter: Limiter,
    lines: VecDeque<String>,
    bytes: usize,
    dropped: u64,
    /// The part of `dropped` that the log itself has reported.
    reported: u64,
    /// The time before which the writer does not try to report dropped lines.
    report_from: Option<Instant>,
    /// The start of the write in progress.
    writing_since: Option<Instant>,
    /// The stream, if the writer thread could not start. A flush then writes the lines itself.
    fallback: Option<Writer>,
}

impl State {
    fn push(&mut self, level: Level, line: String) {
        if self.bytes >= QUEUE_BYTES_MAX + if level == Level::ERROR { ERROR_RESERVE_BYTES } else { 0 } {
            self.dropped += 1;
        } else {
            self.bytes += line.len();
            self.lines.push_back(line);
        }
    }

    fn push_summaries(&mut self, style: Style, all: bool) {
        for summary in self.limiter.take_summaries(Instant::now(), all) {
            self.push(summary.level, summary.encode(style));
        }
    }

    fn is_report_due(&self) -> bool {
        self.dropped > self.reported && self.report_from.is_none_or(|from| from <= Instant::now())
    }
}

impl Queue {
    /// Creates a queue, and starts the thread that writes its lines to `stream`.
    pub fn start(style: Style, stream: impl Write + Send + 'static) -> Arc<Queue> {
        let state = Mutex::new(State { fallback: Some(Writer::new(stream)), ..State::default() });
        let queue = Arc::new(Queue { style, state, has_work: Condvar::new(), has_progress: Condvar::new() });
        let for_thread = queue.clone();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let run = move || receiver.recv().map(|writer| for_thread.run(writer));
        if std::thread::Builder::new().name("log".to_owned()).spawn(run).is_ok() {
            let _ = queue.lock().fallback.take().map(|writer| sender.send(writer));
        }
        queue
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic under this lock cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues `record`, or drops it if the queue is full.
    pub fn push(&self, record: &Record) {
        let line = record.encode(self.style);
        self.lock().push(record.level, line);
        self.has_work.notify_one();
    }

    /// Queues `record` unless the rate limit of the call site `site` suppresses it.
    pub fn push_limited(&self, site: usize, record: Record) {
        let mut state = self.lock();
        let had_deadline = state.limiter.next_summary();
        let admitted = state.limiter.admit(Instant::now(), site, record);
        let has_new_deadline = state.limiter.next_summary() != had_deadline;
        drop(state);
        match admitted {
            Some(record) => self.push(&record),
            None if has_new_deadline => self.has_work.notify_one(),
            None => {}
        }
    }

    pub fn dropped_lines(&self) -> u64 {
        self.lock().dropped
    }

    /// Queues the pending summaries, and waits until the writer has nothing left or a timeout expires.
    pub fn flush(&self) {
        let start = Instant::now();
        let mut state = self.lock();
        state.push_summaries(self.style, true);
        state.report_from = None;
        if let Some(mut writer) = state.fallback.take() {
            let lines = std::mem::take(&mut state.lines);
            drop(state);
            return lines.iter().for_each(|line| drop(writer.write_line(line)));
        }
        self.has_work.notify_one();
        while !state.lines.is_empty() || state.writing_since.is_some() || state.is_report_due() {
            let write_deadline = state.writing_since.map(|since| since.max(start) + FLUSH_WRITE_TIMEOUT);
            let deadline = write_deadline.into_iter().fold(start + FLUSH_TIMEOUT, Instant::min);
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { return };
            // The writer may start a write without a notification, so the deadline is computed again soon.
            let left = left.min(Duration::from_millis(100));
            state = self.has_progress.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Queues the summaries that are still pending. An exit calls it first, so that its error is the last line.
    pub fn push_summaries(&self) {
        self.lock().push_summaries(self.style, true);
    }

    /// The loop of the writer thread.
    fn run(&self, mut writer: Writer) {
        let mut state = self.lock();
        loop {
            state.push_summaries(self.style, false);
            let (line, reports) = if state.is_report_due() {
                let count = state.dropped - state.reported;
                let message = format!(
                    "dropped {count} log lines, because standard error was full or failed; check the program that \
                     reads the log, or the free space of its disk"
                );
                state.report_from = Some(Instant::now() + RETRY_INTERVAL);
                (Record::new(Level::WARN, &message).encode(self.style), Some(count))
            } else if let Some(line) = state.lines.pop_front() {
                state.bytes -= line.len();
                (line, None)
            } else {
                let report = state.report_from.filter(|_| state.dropped > state.reported);
                let wake = report.into_iter().chain(state.limiter.next_summary()).min();
                let timeout = wake.map_or(Duration::MAX, |wake| wake.saturating_duration_since(Instant::now()));
                state = self.has_work.wait_timeout(state, timeout).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            };
            state.writing_since = Some(Instant::now());
            drop(state);
            let is_written = writer.write_line(&line).is_ok();
            state = self.lock();
            state.writing_since = None;
            match reports {
                Some(count) if is_written => state.reported += count,
                None if !is_written => state.dropped += 1,
                _ => {}
            }
            self.has_progress.notify_all();
        }
    }
}

struct Writer {
    stream: Box<dyn Write + Send>,
    /// Whether the last write ended within a line, as it does when the disk fills up.
    is_mid_line: bool,
}

impl Writer {
    fn new(stream: impl Write + Send + 'static) -> Writer {
        Writer { stream: Box::new(stream), is_mid_line: false }
    }

    fn write_line(&mut self, line: &str) -> io::Result<()> {
        if self.is_mid_line {
            self.stream.write_all(b"\n")?;
            self.is_mid_line = false;
        }
        let mut rest = line.as_bytes();
        while !rest.is_empty() {
            match self.stream.write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => (rest, self.is_mid_line) = (&rest[written..], written < rest.len()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    #[test]
    fn full_pipe_drops_lines_keeps_the_error_and_reports_the_count() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(Style::Plain, writer);
        (0..2000).for_each(|_| queue.push(&Record::new(Level::WARN, &"x".repeat(1000))));
        queue.push(&Record::new(Level::ERROR, "the cause"));
        let dropped = queue.dropped_lines();
        assert!(dropped > 0);
        let mut lines = BufReader::new(reader).lines();
        let mut kept = 0;
        let mut reported = 0;
        let mut has_error = false;
        while reported < dropped || !has_error {
            let line = lines.next().unwrap().unwrap();
            kept += u64::from(line.ends_with('x'));
            has_error |= line.ends_with("the cause");
            let count = line.split_once("dropped ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
            reported += count.unwrap_or(0);
        }
        assert_eq!((kept + dropped, reported), (2000, dropped));
    }

    /// A file on a disk that has room for the given number of bytes.
    #[derive(Clone)]
    struct File(Arc<Mutex<(Vec<u8>, usize)>>);

    impl Write for File {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let (content, room) = &mut *self.0.lock().unwrap();
            let count = bytes.len().min(*room - content.len());
            content.extend(&bytes[..count]);
            if count == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(count) }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_lost_on_a_full_disk_are_reported_on_a_new_line_once_there_is_space() {
        let file = File(Arc::new(Mutex::new((Vec::new(), 10))));
        let queue = Queue::start(Style::Plain, file.clone());
        (0..3).for_each(|_| queue.push(&Record::new(Level::INFO, "text")));
        while queue.dropped_lines() < 3 {
            std::thread::sleep(Duration::from_millis(1));
        }
        file.0.lock().unwrap().1 = 1000;
        let text = || String::from_utf8(file.0.lock().unwrap().0.clone()).unwrap();
        while queue.lock().reported < 3 {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(text().lines().next().unwrap().len() == 10 && text().contains(" WARN dropped "), "{}", text());
    }
}
