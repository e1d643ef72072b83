//! Sends `tracing` events and panics to Envoy's log, since Envoy installs no subscriber. Lines have
//! no time or level, because Envoy adds its own.

use std::io::{self, Write};

use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;

/// Writes to Envoy's log at one level. The formatter writes each event with one call, so nothing
/// needs buffering.
struct Log(Level);

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        crate::ffi::log(self.0, line.trim_ascii());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Log {
    type Writer = Log;

    fn make_writer(&self) -> Log {
        Log(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Log {
        Log(*event.level())
    }
}

/// Installs the subscriber and the panic hook. Each Rust module in Envoy has its own copy of those
/// globals, so this affects no other module.
pub(crate) fn start() {
    let lines = fmt::layer().with_writer(Log(Level::INFO)).with_ansi(false);
    let lines = lines.without_time().with_level(false).with_target(false);
    let own = Targets::new().with_target("gabion", Level::INFO);
    // It is set already if Envoy loads the module a second time.
    let _ = tracing::subscriber::set_global_default(
        tracing_subscriber::registry().with(own).with(lines),
    );
    std::panic::set_hook(Box::new(|panic| {
        // A panic admits its request, and so could recur with every request.
        static THROTTLE: gabion_support::throttle::Throttle =
            gabion_support::throttle::Throttle::new();
        if THROTTLE.pass(gabion_driver::monotonic_now()) {
            let line = format!("{panic}; please report it event=\"panic\"");
            crate::ffi::log(Level::ERROR, line.replace('\n', " ").as_bytes());
        }
    }));
}
