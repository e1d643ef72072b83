//! Lets `Samples` record a denial, although the rules and the table of denied keys belong to a
//! crate above this crate.
//!
//! `Samples` has a limiter's settings for observing keys: whether it tracks them, and how their
//! text is shown. The place to record a denial is `gabion::runtime::Ruleset`, which this crate
//! cannot import. The trait `DenialRecorder` inverts that dependency, so that the released method
//! `Samples::record_denial` can still take a ruleset.

use std::ops::Deref;

use gabion_pipeline::clients::Client;
use gabion_pipeline::{Entry, Finding};

use crate::masking::Name;
use crate::sampling::Samples;

/// Rules that have a place for their denied keys, such as `gabion::runtime::Ruleset`.
pub trait DenialRecorder {
    /// Records a denial if `samples` tracks keys, or if its rule bans them.
    ///
    /// `denial` is the rule's verdict. If the request brought its own limit (a *limit override*),
    /// there is no rule to name the counters, so their id comes with it. `banned_client` is set if
    /// a ban of the client's network has caused the denial. `entries` are the names and values that
    /// make up the key.
    fn record_denial(
        &self,
        samples: &Samples,
        banned_client: Option<Client>,
        denial: (Finding<'_>, Option<u64>),
        entries: &[Entry<'_>],
        now_ns: u64,
    );
}

/// [`Samples::record_denial`] was released with a concrete type, so it must go on accepting a
/// pointer to that type, such as an `Arc`.
impl<P: Deref<Target: DenialRecorder>> DenialRecorder for P {
    fn record_denial(
        &self,
        samples: &Samples,
        banned_client: Option<Client>,
        denial: (Finding<'_>, Option<u64>),
        entries: &[Entry<'_>],
        now_ns: u64,
    ) {
        P::Target::record_denial(self, samples, banned_client, denial, entries, now_ns);
    }
}

impl Samples {
    /// Records a denial if keys are tracked, or if its rule bans them. `denial` is the rule's
    /// verdict, with the id of the counters if the request brought its own limit.
    pub fn record_denial(
        &self,
        ruleset: &impl DenialRecorder,
        denial: (Finding<'_>, Option<u64>),
        entries: &[Entry<'_>],
        now_ns: u64,
    ) {
        ruleset.record_denial(self, None, denial, entries, now_ns);
    }

    /// Formats a key's entries as text, together with the setting that says how to mask it.
    pub fn name(&self, entries: &[Entry<'_>]) -> Name {
        let (text, _) = self.formatter.entries(entries.iter().copied());
        Name {
            text,
            disclosure: self.formatter.disclosure,
            is_secret: false,
        }
    }
}
