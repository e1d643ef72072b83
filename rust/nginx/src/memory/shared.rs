//! The shared memory behind metrics and `gabion_admin`: samples, reload counts and the mailbox.
//!
//! A scrape or an admin request reaches one worker, but must describe all of them, so this data is
//! in a zone of its own.
//!
//! The zone has a header, a histogram of sampled decision times, and the counts of `metric_values`.
//! With `gabion_admin`, two parts follow: the [`Mailbox`], and sketches of the busiest keys.

use std::time::Duration;

use gabion_admin::instance::ReloadRecord;
use gabion_driver::monotonic_now;
use gabion_observe::sampling::text::Formatter;
use gabion_observe::sampling::{EVERY_DEFAULT, KeySketches, Latency, Samples};
use gabion_observe::values::{SERIES_DEFAULT, ValueCounts};
use gabion_rule::Monotonic;
use gabion_table::{Mem, RawMem};

use crate::leader::mailbox::Mailbox;

// The indices of the header's words. `LAST_REFUSED` is 1 if the latest reload failed.
const STARTED_NS: usize = 0;
const RELOADS: usize = 1;
const REFUSALS: usize = 2;
const LAST_REFUSED: usize = 3;
const HEADER_BYTES: usize = 64;

/// The state of a whole nginx instance. It outlives workers and reloads.
#[derive(Debug)]
pub(crate) struct Shared {
    header: RawMem,
    /// Samples of all workers' decisions; of their keys only with `gabion_admin`.
    pub samples: Samples,
    /// Present with `gabion_admin`.
    pub mailbox: Option<Mailbox>,
}

impl Shared {
    /// The name of its zone. It changes with the layout.
    pub(crate) const ZONE: &str = "gabion-instance-2";

    /// The memory needed. Most of it is never touched.
    pub(crate) fn bytes(admin: bool) -> usize {
        let of_admin = if admin {
            Mailbox::BYTES + KeySketches::BYTES
        } else {
            0
        };
        HEADER_BYTES + Latency::BYTES + ValueCounts::bytes(SERIES_DEFAULT) + of_admin
    }

    /// Opens zeroed or existing memory. `slice` maps a first word and a count of words.
    ///
    /// # Errors
    /// Those of `slice`.
    pub(crate) fn open<E>(
        admin: bool,
        slice: impl Fn(usize, usize) -> Result<RawMem, E>,
    ) -> Result<Self, E> {
        // `next` hands out consecutive ranges of the memory. `end` counts words of 8 bytes.
        let mut end = 0;
        let mut next = |bytes: usize| {
            end += bytes / 8;
            slice(end - bytes / 8, bytes / 8)
        };
        let header = next(HEADER_BYTES)?;
        let latency = next(Latency::BYTES)?;
        let values = next(ValueCounts::bytes(SERIES_DEFAULT))?;
        let mut mailbox = None;
        let mut keys = None;
        if admin {
            mailbox = Some(next(Mailbox::BYTES)?);
            keys = Some(next(KeySketches::BYTES)?);
        }
        let _ = header.cas(STARTED_NS, 0, monotonic_now().as_nanos()); // fails after a reload
        Ok(Self {
            header,
            mailbox: mailbox.map(Mailbox::new),
            samples: Samples {
                every: EVERY_DEFAULT,
                // The default. `ffi::shm` replaces it according to `gabion_observe_values`.
                formatter: Formatter::new(true),
                latency: Latency::new(latency),
                keys: keys.map(KeySketches::new),
                values: ValueCounts::shared(SERIES_DEFAULT, values),
            },
        })
    }

    /// Counts a reload, which was `refused` if the new configuration failed to load.
    pub(crate) fn record_reload(&self, refused: bool) {
        let counter = if refused { REFUSALS } else { RELOADS };
        self.header.swap(LAST_REFUSED, refused.into());
        self.header.fetch_add(counter, 1);
    }

    pub(crate) fn uptime(&self) -> Duration {
        let started_at = Monotonic::from_nanos(self.header.load(STARTED_NS));
        Duration::from_nanos(monotonic_now().nanos_since(started_at))
    }

    pub(crate) fn reloads(&self) -> ReloadRecord {
        let done = self.header.load(RELOADS);
        let refused = self.header.load(REFUSALS);
        let failed = self.header.load(LAST_REFUSED) != 0;
        ReloadRecord {
            done,
            refused,
            last_refusal: failed.then(|| "see nginx's error log".to_owned()),
        }
    }
}
