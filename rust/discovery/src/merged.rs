//! Combines several sources of peers, such as a fixed list and DNS, into one.
//!
//! The result is the union of each source's latest set. A source that is silent or failing does not
//! delay the others.

use std::collections::VecDeque;
use std::task::Poll;

use futures_util::stream;

use crate::error::{DiscoveryError, Report, ThrottledReporter, to_log};
use crate::limits::MAX_PEERS;
use crate::{Directory, Health, PeerDiscovery, PeerSet, PeerStream};

/// The union of several sources. It is yielded as soon as any source has a set, and again whenever
/// it changes. Peers beyond [`MAX_PEERS`] are dropped and reported.
pub struct MergedPeers {
    sources: Vec<Box<dyn PeerDiscovery>>,
    remembered: PeerSet,
    report: Report,
}

impl MergedPeers {
    /// Merges `sources`. Without any, the result is the empty set.
    pub fn new(sources: Vec<Box<dyn PeerDiscovery>>) -> Self {
        MergedPeers {
            sources,
            remembered: PeerSet::new(),
            report: to_log(),
        }
    }

    /// Includes `peers` until every source has yielded its first set, so that a member keeps its
    /// peers across a reload even if a source is unavailable.
    pub fn remembering(mut self, peers: PeerSet) -> Self {
        self.remembered = peers;
        self
    }

    /// Reports problems to `report` instead of the log.
    pub fn reporting(mut self, report: Report) -> Self {
        self.report = report;
        self
    }
}

/// The latest set of each source.
struct Union {
    /// `None` until the source has yielded a set.
    latest: Vec<Option<PeerSet>>,
    /// The peers from before a reload. They are dropped once every source has yielded a set.
    remembered: PeerSet,
    /// The union that was last yielded.
    last: Option<PeerSet>,
    reporter: ThrottledReporter,
}

impl Union {
    /// The union, if it has changed since it was last yielded.
    fn change(&mut self) -> Option<PeerSet> {
        if self.latest.iter().all(Option::is_some) {
            self.remembered.clear();
        }
        let current = self.latest.iter().flatten().flatten();
        let mut union: PeerSet = current.chain(&self.remembered).copied().collect();
        if union.len() > MAX_PEERS {
            let found = union.len();
            self.reporter.report(DiscoveryError::TooMany { found });
            union = union.into_iter().take(MAX_PEERS).collect();
        }
        if self.last.as_ref() == Some(&union) {
            return None;
        }
        self.last = Some(union.clone());
        Some(union)
    }
}

impl PeerDiscovery for MergedPeers {
    fn peers(self: Box<Self>) -> PeerStream {
        let mut union = Union {
            latest: vec![None; self.sources.len()],
            remembered: self.remembered,
            last: None,
            // Nobody reads this `Health`, so an overflow is reported but not in the metrics.
            reporter: ThrottledReporter::new(self.report, Health::new("all", &[])),
        };
        // The first set is yielded at once if there is no source to wait for, or if peers are
        // remembered.
        let mut changed = if self.sources.is_empty() || !union.remembered.is_empty() {
            union.change()
        } else {
            None
        };
        let sources = self.sources.into_iter().map(PeerDiscovery::peers);
        let mut sources: VecDeque<_> = sources.enumerate().collect();
        Box::pin(stream::poll_fn(move |cx| {
            // Sources take turns, until one changes the union or all are pending.
            let mut pending = 0;
            while changed.is_none() && pending < sources.len() {
                let (i, source) = &mut sources[0];
                match source.as_mut().poll_next(cx) {
                    Poll::Ready(Some(set)) => {
                        union.latest[*i] = Some(set);
                        changed = union.change();
                        pending = 0;
                    }
                    // A source that ends keeps its last set and does not end the others.
                    Poll::Ready(None) => {
                        sources.pop_front();
                        continue;
                    }
                    Poll::Pending => pending += 1,
                }
                sources.rotate_left(1);
            }
            changed
                .take()
                .map_or(Poll::Pending, |set| Poll::Ready(Some(set)))
        }))
    }

    fn health(&self) -> Vec<Health> {
        self.sources
            .iter()
            .flat_map(|source| source.health())
            .collect()
    }

    fn directories(&self) -> Vec<Directory> {
        let sources = self.sources.iter();
        sources.flat_map(|source| source.directories()).collect()
    }
}
