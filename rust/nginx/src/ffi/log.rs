//! nginx's error log, for this module and for the library's threads.
//!
//! nginx's thread logs directly. Other threads go through [`say_from_thread`], which avoids the
//! parts of nginx's logging that only its own thread may use. The library's `tracing` events take
//! the same way. Every line ends in `event=NAME`, a stable name that operators can search for.

use std::ffi::CStr;
use std::fmt::{Arguments, Write as _};
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

use gabion_driver::monotonic_now;
use gabion_observe::events;
use gabion_rule::Monotonic;
use gabion_support::throttle::Throttle;
use ngx::ffi::{
    NGX_LOG_DEBUG, NGX_LOG_EMERG, NGX_LOG_ERR, NGX_LOG_INFO, NGX_LOG_NOTICE, NGX_LOG_WARN,
    ngx_log_t, ngx_uint_t,
};
use tracing::field::{Field, Visit};
use tracing::span;

use super::cycle::Cycle;
use super::handle::{Handle, Owned};
use super::syslog;
use crate::config::level::Severity;
use crate::leader::health::is_routine;
use crate::request::lines::Line;

pub(super) const EMERG: ngx_uint_t = NGX_LOG_EMERG as ngx_uint_t;
pub(super) const ERROR: ngx_uint_t = NGX_LOG_ERR as ngx_uint_t;
pub(super) const WARN: ngx_uint_t = NGX_LOG_WARN as ngx_uint_t;
pub(super) const NOTICE: ngx_uint_t = NGX_LOG_NOTICE as ngx_uint_t;
const INFO: ngx_uint_t = NGX_LOG_INFO as ngx_uint_t;
pub(super) const DEBUG: ngx_uint_t = NGX_LOG_DEBUG as ngx_uint_t;

/// The log of the active cycle.
static LOG: AtomicPtr<ngx_log_t> = AtomicPtr::new(ptr::null_mut());

/// nginx's level for a configured severity. Higher numbers are less severe.
pub(super) fn of(severity: Severity) -> ngx_uint_t {
    match severity {
        Severity::Error => ERROR,
        Severity::Warn => WARN,
        Severity::Notice => NOTICE,
        Severity::Info => INFO,
    }
}

/// The next less severe level, down to `info`. A delay or a dry run is logged one step milder than
/// a rejection.
pub(super) fn milder(level: ngx_uint_t) -> ngx_uint_t {
    (level + 1).min(INFO)
}

/// From now on lines that belong to no request go to the log of this cycle. The cycle (nginx's name
/// for a loaded configuration) is active or about to be, so its log stays valid until the next
/// call.
pub(super) fn use_log(cycle: Cycle<'_>) {
    // Release: pairs with the acquire in `Log::shared`, so that a thread sees the log's content.
    LOG.store(cycle.error_log().as_ptr(), Ordering::Release);
}

/// A line that belongs to no request.
pub(super) fn say(level: ngx_uint_t, text: &str, event: &str) {
    Log::shared().line(level, text, event);
}

/// An error log, or none.
#[derive(Clone, Copy)]
pub(super) struct Log<'l>(Option<Handle<'l, ngx_log_t>>);

impl<'l> Log<'l> {
    #[inline(always)]
    pub(super) fn of(log: impl Into<Option<Handle<'l, ngx_log_t>>>) -> Self {
        Log(log.into())
    }

    fn shared() -> Self {
        // SAFETY: null, or a cycle's log, which outlives the worker and its threads.
        Log(unsafe { Handle::new(LOG.load(Ordering::Acquire)) })
    }

    pub(super) fn as_ptr(self) -> *mut ngx_log_t {
        self.0.map_or(ptr::null_mut(), Handle::as_ptr)
    }

    pub(super) fn enabled(self, level: ngx_uint_t) -> bool {
        self.0.is_some_and(|log| log.get().log_level >= level)
    }

    /// Logs `text` between the module's name and the line's stable name, `event`.
    pub(super) fn line(self, level: ngx_uint_t, text: &str, event: &str) {
        self.write(level, format_args!("{}", Line { text, event }));
    }

    /// Logs `text` as it is, without allocating.
    pub(super) fn write(self, level: ngx_uint_t, text: Arguments<'_>) {
        if let Some(log) = self.0 {
            ngx::ngx_log_error!(level, log.as_ptr(), "{text}");
        }
    }
}

/// Throttles one kind of line, and counts those that it suppresses.
pub(super) struct LineThrottle {
    throttle: Throttle,
    suppressed: AtomicU64,
}

impl LineThrottle {
    pub(super) const fn new() -> Self {
        LineThrottle {
            throttle: Throttle::new(),
            suppressed: AtomicU64::new(0),
        }
    }

    /// If a line may be written, the number that were suppressed since the last one.
    pub(super) fn pass(&self) -> Option<u64> {
        // Relaxed: the number publishes no other memory.
        if !self.throttle.pass(monotonic_now()) {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

/// Logs from another thread than nginx's.
///
/// nginx dates a line by a clock that stands still while the worker is idle, and that only its own
/// thread may advance safely. So the line passes through a log that corrects its date.
pub(super) fn say_from_thread(level: ngx_uint_t, text: &str, event: &str) {
    say_if_enabled(level, level, text, event);
}

/// As [`say_from_thread`], to the logs that show the level `shown_as`.
fn say_if_enabled(shown_as: ngx_uint_t, level: ngx_uint_t, text: &str, event: &str) {
    let target = Log::shared();
    if target.enabled(shown_as) {
        let destination = Destination {
            first: target.as_ptr(),
            shown_as,
        };
        // nginx formats the line for this temporary log, and hands it to `write_redated`. A log
        // with a writer needs no file.
        let redating = Owned::<ngx_log_t>::new();
        redating.handle().edit(|log| {
            log.log_level = level;
            log.writer = Some(write_redated);
            log.wdata = ptr::from_ref(&destination).cast_mut().cast();
        });
        Log::of(redating.handle()).line(level, text, event);
    }
}

/// Where a line goes. nginx links its error logs into a chain, and the line goes to each log from
/// `first` on whose level includes `shown_as`.
struct Destination {
    first: *mut ngx_log_t,
    shown_as: ngx_uint_t,
}

/// The local time, in a format of `strftime`.
fn now_as(format: &CStr) -> String {
    let mut text = [0u8; 32];
    // SAFETY: zeroes are a valid `tm`, and `strftime` writes no more than it is allowed.
    let len = unsafe {
        let mut local = std::mem::zeroed();
        libc::localtime_r(&libc::time(ptr::null_mut()), &mut local);
        libc::strftime(
            text.as_mut_ptr().cast(),
            text.len(),
            format.as_ptr(),
            &local,
        )
    };
    String::from_utf8_lossy(&text[..len]).into_owned()
}

/// Puts the current time at the start of a line, and writes it to the [`Destination`] in `wdata`.
unsafe extern "C" fn write_redated(
    log: *mut ngx_log_t,
    level: ngx_uint_t,
    line: *mut u8,
    len: usize,
) {
    let date = now_as(c"%Y/%m/%d %H:%M:%S");
    // SAFETY: nginx passes the log of `say_if_enabled`, and a line on its stack that starts with a
    // date. Each log of a cycle has a writer or a file.
    unsafe {
        line.copy_from(date.as_ptr(), date.len().min(len));
        let destination = &*(*log).wdata.cast::<Destination>();
        // nginx sorts the chain from the most verbose log down, so the first miss ends it.
        let mut next = destination.first;
        while Log::of(Handle::new(next)).enabled(destination.shown_as) {
            if let Some(peer) = syslog::peer_of(&*next) {
                let line = std::slice::from_raw_parts(line, len);
                syslog::send(peer, level, &now_as(c"%b %e %H:%M:%S"), line);
            } else if let Some(writer) = (*next).writer {
                writer(next, level, line, len);
            } else {
                libc::write((*(*next).file).fd, line.cast(), len);
            }
            next = (*next).next;
        }
    }
}

/// Writes the library's `tracing` events to nginx's log.
struct LogSubscriber {
    /// When it was created. A warning of clock skew is routine only soon after a start.
    started_at: Monotonic,
}

impl LogSubscriber {
    fn new() -> Self {
        LogSubscriber {
            started_at: monotonic_now(),
        }
    }
}

/// Sends the library's `tracing` events to nginx's log. Call it in a worker before it starts
/// threads.
pub(super) fn listen_to_library() {
    // SAFETY: nginx's thread starts the others, and the shared log is that of its cycle.
    unsafe { syslog::keep_sockets(Log::shared().as_ptr()) };
    // This fails after a reload in a single process, where the earlier subscriber still serves.
    let _ = tracing::subscriber::set_global_default(LogSubscriber::new());
}

/// Logs the library's events while `body` runs in the master.
pub(super) fn listening<T>(body: impl FnOnce() -> T) -> T {
    tracing::subscriber::with_default(LogSubscriber::new(), body)
}

/// A library event, taken apart.
#[derive(Default)]
struct Parts {
    message: String,
    /// ` name=value` for each field but `event`.
    fields: String,
    /// The line's stable name.
    event: Option<String>,
}

impl Visit for Parts {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "event" => self.event = Some(value.to_owned()),
            _ => self.record_debug(field, &value),
        }
    }

    // tracing passes messages, numbers and `%` fields as `Debug`, which then prints their text.
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing into a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

impl tracing::Subscriber for LogSubscriber {
    fn enabled(&self, about: &tracing::Metadata<'_>) -> bool {
        *about.level() <= tracing::Level::INFO && about.target().starts_with("gabion")
    }
    // Spans are not logged, so all get the same id.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        let mut parts = Parts::default();
        event.record(&mut parts);
        let name = parts.event.as_deref().unwrap_or("library");
        let uptime_ns = monotonic_now().nanos_since(self.started_at);
        // nginx shows only errors by default, so a warning is raised to an error, unless it is
        // routine, meaning that a healthy cluster has it too.
        let level = match *event.metadata().level() {
            tracing::Level::WARN if is_routine(name, &parts.fields, uptime_ns) => WARN,
            tracing::Level::WARN | tracing::Level::ERROR => ERROR,
            _ => NOTICE,
        };
        // A notification for operators, such as that of a reload or a ban, must be seen without
        // looking like an error, so it keeps its level but goes to every log that shows errors.
        let is_event = event.metadata().target() == events::TARGET;
        let shown_as = if is_event { ERROR } else { level };
        say_if_enabled(shown_as, level, &(parts.message + &parts.fields), name);
    }
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
