//! Merges access logs into one sequence of requests in time order.
//!
//! A rate limiter needs a clock that never goes back, but logs overlap, and their lines are not
//! quite in order. So requests wait in `Pending`, grouped by second, and each second is sorted when
//! it is passed on.
//!
//! A few logs are read side by side. A second is passed on once every log has gone beyond it by the
//! allowance of `--reorder`. With an allowance of 60 s and the slowest log at 12:05:00, all seconds
//! before 12:04:00 are ready. A line for such a second that comes later is skipped as late.
//!
//! Many logs are read one by one and sorted in a temporary file, since each open log takes a file
//! descriptor and a decompressor.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::rc::Rc;

use gabion_rule::ClusterTime;
use serde::Serialize;

use super::format::{ENVOY_NAME, Parser, is_from_cloud};
use super::lines::{Line, Lines};
use super::pending::{Pending, Runs, Second};
use super::skipped::{Cause, Skipped, resembles_request};
use super::source::{self, Source};
use super::{Attributes, ClientFrom};
use crate::replay::limits::{BATCH_LINES, CLOUD_DISORDER_NS, OPEN_LOGS, PENDING_BYTES};
use crate::replay::limits::{RUN_BYTES, SECOND_NS, UNRECOGNISED_LINES};
use crate::replay::progress::Progress;
use crate::replay::show::{count, printable};

/// What the logs held.
#[derive(Default, Serialize)]
pub(in crate::replay) struct Input {
    pub(in crate::replay) files: Vec<File>,
    pub(in crate::replay) skipped: Skipped,
    /// How they were read, and what went wrong.
    #[serde(skip)]
    pub(in crate::replay) notes: Vec<String>,
}

/// What is known about one log.
#[derive(Default, Serialize)]
pub(in crate::replay) struct File {
    pub(in crate::replay) name: String,
    /// The format of its first request.
    pub(in crate::replay) format: Option<&'static str>,
    pub(in crate::replay) requests: u64,
    /// Whether any timestamp has a fraction of a second. Such a log is never spread.
    subsecond: bool,
    /// Why it could not be read to its end.
    error: Option<String>,
    /// The location and text of its first line.
    #[serde(skip)]
    pub(in crate::replay) first_line: Option<String>,
    /// The time of its first request.
    #[serde(skip)]
    first_ns: u64,
    /// The lines that were read.
    #[serde(skip)]
    lines: u64,
}

impl File {
    /// The error for a log that has lines, but no request among them.
    fn unknown_format(&self) -> Option<String> {
        if self.format.is_some() {
            return None;
        }
        let line = self.first_line.as_ref()?;
        Some(format!("{}: {UNKNOWN_FORMAT}\n  {line}\n{HELP}", self.name))
    }
}

impl Input {
    pub(in crate::replay) fn requests(&self) -> u64 {
        self.files.iter().map(|file| file.requests).sum()
    }
}

/// A log that is being read.
struct Open {
    /// Its index among all logs.
    log: usize,
    source: Source,
    lines: Lines,
    /// How far the log has been read: the earliest time in its last batch of lines, less
    /// `disorder_ns`. Taking the earliest keeps one line with a wrong, future time from moving it.
    reached_ns: u64,
    /// How far out of order its lines may be, beyond `--reorder`.
    disorder_ns: u64,
    /// The lines before its first request that resemble one.
    lookalikes: u64,
    has_ended: bool,
}

/// All logs of a replay, as one sequence of requests in time order.
pub(in crate::replay) struct Logs {
    parser: Parser,
    paths: Vec<PathBuf>,
    /// The bytes read from all logs, for the progress display.
    read_bytes: Rc<Cell<u64>>,
    /// Known if all logs are regular files.
    total_bytes: Option<u64>,
    input: Input,
    pending: Pending,
    /// Every earlier second has been passed on, so a request from one is skipped as late.
    open_from_s: u64,
    /// The latest time that all unfinished logs have reached together.
    furthest_ns: u64,
    is_spread: bool,
}

/// A line's text after its location, for a report.
fn locate(log: &str, line: u64, text: &[u8]) -> String {
    format!("{log}:{line}: {}", printable(text))
}

/// Receives the time and record of a request.
type Take<'t> = &'t mut dyn FnMut(ClusterTime, &[u8]) -> Result<(), String>;

impl Logs {
    /// `is_spread` spaces the requests of a whole-second timestamp evenly over that second.
    pub(in crate::replay) fn open(
        given: &[PathBuf],
        attributes: Attributes,
        client: ClientFrom,
        log_format: Option<&str>,
        is_spread: bool,
    ) -> Result<Self, String> {
        let mut known = BTreeSet::new();
        let mut paths = Vec::new();
        let mut sizes = Vec::new();
        let mut input = Input::default();
        let listing = source::expand(given)?;
        for directory in &listing.unread {
            let name = source::name_of(directory);
            let note = format!("did not read the subdirectory {name}; name it to include it");
            input.notes.push(note);
        }
        for path in &listing.logs {
            // A file that is named twice, as through a link, is read once.
            let identity = path.metadata().map(|file| (file.dev(), file.ino()));
            if known.insert(identity.map_err(|_| path)) {
                let name = source::name_of(path);
                sizes.push(source::size_of(path).map_err(|error| format!("{name}: {error}"))?);
                paths.push(path.clone());
                input.files.push(File {
                    name,
                    ..File::default()
                });
            }
        }
        Ok(Self {
            parser: Parser::new(attributes, client, log_format)?,
            paths,
            read_bytes: Rc::default(),
            total_bytes: sizes.into_iter().sum(),
            input,
            pending: Pending::default(),
            open_from_s: 0,
            furthest_ns: 0,
            is_spread,
        })
    }

    /// Passes the time and record of each request to `take`, in time order. The logs' own time
    /// stands in for cluster time.
    pub(in crate::replay) fn read(
        mut self,
        reorder_ns: u64,
        progress: &mut Progress,
        mut take: impl FnMut(ClusterTime, &[u8]) -> Result<(), String>,
    ) -> Result<Input, String> {
        if self.paths.len() <= OPEN_LOGS {
            self.read_side_by_side(reorder_ns, progress, &mut take)?;
        } else {
            self.read_one_by_one(progress, &mut take)?;
        }
        self.finish()
    }

    /// Always reads from the log that is furthest behind, so that few requests are pending.
    fn read_side_by_side(
        &mut self,
        reorder_ns: u64,
        progress: &mut Progress,
        take: Take<'_>,
    ) -> Result<(), String> {
        let logs = (0..self.paths.len()).map(|log| self.open_log(log));
        let mut unfinished = logs.collect::<Result<Vec<_>, _>>()?;
        while let Some(behind) = unfinished.iter_mut().min_by_key(|open| open.reached_ns) {
            self.read_batch(behind)?;
            unfinished.retain(|open| !open.has_ended);
            let least_ns = unfinished.iter().map(|open| open.reached_ns).min();
            self.furthest_ns = self.furthest_ns.max(least_ns.unwrap_or(0));
            let ready_s = least_ns.map_or(u64::MAX, |ns| ns.saturating_sub(reorder_ns) / SECOND_NS);
            // If too much is pending, seconds are passed on early. That bounds the memory, but may
            // make later lines late.
            while self.pending.oldest_s().is_some_and(|at_s| at_s < ready_s)
                || self.pending.bytes() > PENDING_BYTES
            {
                let Some((at_s, second)) = self.pending.pop_oldest() else {
                    break;
                };
                self.open_from_s = at_s + 1;
                self.pass_on(second, take)?;
            }
            progress.reading(self.read_bytes.get(), self.total_bytes);
        }
        Ok(())
    }

    /// Sorts all requests in a temporary file. No request is late here, since none is passed on
    /// before all are read.
    fn read_one_by_one(&mut self, progress: &mut Progress, take: Take<'_>) -> Result<(), String> {
        let mut runs = Runs::new()?;
        for log in 0..self.paths.len() {
            let mut open = self.open_log(log)?;
            while !open.has_ended {
                self.read_batch(&mut open)?;
                if self.pending.bytes() > RUN_BYTES {
                    runs.push(&mut self.pending)?;
                }
                progress.reading(self.read_bytes.get(), self.total_bytes);
            }
        }
        runs.push(&mut self.pending)?;
        let total = self.input.requests();
        let mut done = 0;
        while let Some(second) = runs.pop_oldest()? {
            done += second.requests.len();
            self.pass_on(second, take)?;
            progress.show(format_args!("merged {done} of {total} requests"));
        }
        Ok(())
    }

    fn open_log(&self, log: usize) -> Result<Open, String> {
        Ok(Open {
            log,
            source: Source::open(&self.paths[log], &self.read_bytes)?,
            lines: Lines::new(&self.parser),
            reached_ns: 0,
            disorder_ns: 0,
            lookalikes: 0,
            has_ended: false,
        })
    }

    /// Adds the next lines of a log to what is pending.
    fn read_batch(&mut self, open: &mut Open) -> Result<(), String> {
        let file = &mut self.input.files[open.log];
        let mut buffer = Vec::new();
        let mut record = Vec::new();
        let mut earliest_ns = None::<u64>;
        for _ in 0..BATCH_LINES {
            let Some(is_complete) = open.source.read_line(&mut buffer) else {
                self.close(open);
                return Ok(());
            };
            let line = &buffer[..];
            let located = || locate(&file.name, open.source.line, line.trim_ascii());
            record.clear();
            let found = if is_complete {
                open.lines.read(&mut self.parser, line, &mut record)
            } else {
                Line::Oversize
            };
            if !matches!(found, Line::Nothing) {
                file.first_line.get_or_insert_with(located);
            }
            let cause = match found {
                Line::Nothing => continue,
                Line::Oversize => Cause::Oversize,
                Line::Unrecognised => Cause::Unrecognised,
                Line::Request(time_ns, format) => {
                    if file.format.is_none() {
                        file.format = Some(format);
                        file.first_ns = time_ns;
                        if is_from_cloud(format, line) {
                            open.disorder_ns = CLOUD_DISORDER_NS;
                        }
                    }
                    earliest_ns = Some(earliest_ns.map_or(time_ns, |ns| ns.min(time_ns)));
                    if time_ns / SECOND_NS >= self.open_from_s {
                        file.requests += 1;
                        file.subsecond |= time_ns % SECOND_NS != 0;
                        self.pending.push(time_ns, open.log, &record);
                        continue;
                    }
                    // The report suggests a `--reorder` that would have kept this line.
                    let behind_ns = self.furthest_ns.saturating_sub(time_ns);
                    self.input.skipped.needs_reorder(behind_ns / SECOND_NS + 1);
                    Cause::Late
                }
            };
            open.lookalikes += u64::from(file.format.is_none() && resembles_request(line));
            self.input.skipped.add(cause, line, located);
        }
        if let Some(ns) = earliest_ns {
            open.reached_ns = ns.saturating_sub(open.disorder_ns);
        }
        // A log of an unknown format fails early. But among several logs, one may hold only a
        // program's messages, so it fails only if most of its lines resemble requests.
        let should_have_requests = self.paths.len() == 1 || open.lookalikes * 2 > open.source.line;
        if should_have_requests && open.source.line >= UNRECOGNISED_LINES {
            return file.unknown_format().map_or(Ok(()), Err);
        }
        Ok(())
    }

    fn close(&mut self, open: &mut Open) {
        open.has_ended = true;
        let file = &mut self.input.files[open.log];
        file.lines = open.source.line;
        file.error = open.source.error.take();
        if let Some(piece) = open.lines.unfinished() {
            self.input.skipped.add(Cause::Unrecognised, piece, || {
                locate(&file.name, file.lines, piece)
            });
        }
    }

    fn pass_on(&self, mut second: Second, take: Take<'_>) -> Result<(), String> {
        self.sort(&mut second);
        for request in second.requests {
            take(
                ClusterTime::from_nanos(request.time_ns),
                &second.records[request.record],
            )?;
        }
        Ok(())
    }

    /// Sorts the requests of one second, after spreading those of whole-second logs if that is
    /// wanted. Requests with equal times keep the order of their log, and an older log comes first.
    fn sort(&self, second: &mut Second) {
        let requests = &mut second.requests;
        let files = &self.input.files;
        if self.is_spread {
            requests.sort_by_key(|request| request.log);
            for of_log in requests.chunk_by_mut(|one, other| one.log == other.log) {
                if files[of_log[0].log].subsecond {
                    continue;
                }
                let count = of_log.len() as u64;
                // Four requests, for example, get offsets of 0, 250, 500 and 750 ms.
                for (request, position) in of_log.iter_mut().zip(0..) {
                    request.time_ns += position * SECOND_NS / count;
                }
            }
        }
        requests.sort_by_key(|request| (request.time_ns, files[request.log].first_ns, request.log));
    }

    /// Adds the notes on how the logs were read. Fails if they held no request.
    fn finish(self) -> Result<Input, String> {
        let mut input = self.input;
        for file in &input.files {
            if let Some(error) = &file.error {
                let name = &file.name;
                let lines = count(file.lines, "line");
                let note = format!("{name}: {error}; the results cover its first {lines}");
                input.notes.push(note);
            }
        }
        if input.requests() == 0 {
            if let Some(error) = input.files.iter().find_map(File::unknown_format) {
                return Err(error);
            }
            input.notes.push("the logs hold no requests".to_owned());
            return Err(input.notes.join("\n"));
        }
        // A log without any request, such as an error log, is reported as a whole.
        let mut unread = Vec::new();
        for file in &input.files {
            if file.format.is_none()
                && let Some(line) = &file.first_line
            {
                input.skipped.add_log(line, file.lines);
                unread.push(line);
            }
        }
        if let Some(line) = unread.first() {
            let logs = count(unread.len() as u64, "log");
            let note = format!("found text but no request in {logs}, such as {line}");
            input.notes.push(note);
        }
        input.notes.extend(input.skipped.notes());
        input
            .notes
            .extend(input.skipped.lost_requests(input.requests()));
        if input.files.iter().any(|f| f.requests > 0 && !f.subsecond) {
            let note = if self.is_spread { SPREAD } else { AT_ONCE };
            input.notes.push(note.to_owned());
        }
        if input.files.iter().any(|f| f.format == Some(ENVOY_NAME)) {
            input.notes.push(LAST_HOP.to_owned());
        }
        if self.parser.used_logged_client() {
            input.notes.push(LOGGED_CLIENT.to_owned());
        }
        Ok(input)
    }
}

const AT_ONCE: &str = "timestamps are whole seconds, so the requests of each second arrive \
    together at its start, which overstates most bursts; --spread spaces them evenly";
const SPREAD: &str = "timestamps are whole seconds, and the requests of each second are spaced \
    evenly in the order of their log, which can understate bursts";
const LAST_HOP: &str = "Envoy does not log its peer, so the last X-Forwarded-For address is used";
const LOGGED_CLIENT: &str = "addresses are those of the clients that the proxy logged, not of \
    its peers, so the limiter must trust the same proxies; a policy with trusted_proxies \
    replays that, and ignores forged addresses";
const UNKNOWN_FORMAT: &str = "unknown log format. Its first line is";
const HELP: &str = "\
Describe it with nginx's variables, or paste the log_format directive. For example:
  --log-format '$remote_addr [$time_local] \"$request\" $status'
A line needs a time: $time_local, $time_iso8601 or $msec. Any other name skips a field.
For JSON lines with other keys, use --bind time=KEY, and pipe a JSON array through jq -c '.[]'.
Decompress anything but gzip and zstd into a pipe.";
