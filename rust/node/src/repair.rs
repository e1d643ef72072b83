//! Repair by digest: asking for rows that differ, and answering.
//!
//! I promise: few repairs at a time, rows of other origins from one peer at a time, a row budget
//! per link, and an end to every wait. spec: rep-7, rep-8, rep-9

mod digest;
mod queue;

pub(crate) use digest::Announcer;
use queue::Repair;
pub(crate) use queue::Repairs;

use gabion_wire::{DigestRequest, FrameWriter, NotKept, Origin, Scope, WriteError};

use crate::forwarding::entropy::ALL;
use crate::limits::MAX_JOBS_PER_LINK;
use crate::membership::link::{Job, Link};
use crate::node::Node;
use crate::store::origins::is_archive;

/// Partition sums in one request (4 bytes each).
pub(crate) const SUMS_PER_REQUEST: u32 = 256;
/// A request ready to be written.
pub(crate) struct Ask {
    /// Of all origins.
    pub(crate) whole: bool,
    pub(crate) scope: Scope,
    pub(crate) parts_log2: u8,
    pub(crate) first: u32,
    pub(crate) sums: Vec<u32>,
}

impl Ask {
    pub(crate) fn write(&self, w: &mut FrameWriter<'_>) -> Result<(), WriteError> {
        match self.whole {
            true => w.whole_request(&self.scope, self.parts_log2, self.first, &self.sums),
            false => w.digest_request(&self.scope, self.parts_log2, self.first, &self.sums),
        }
    }
}

impl Node {
    /// Starts, ends and gives up repairs.
    pub(crate) fn repairs_on_time(&mut self) {
        let now = self.now.mono_ns;
        while let Some(ended) = self.repairs.pop_ended(now, &mut self.stats) {
            self.repair_ended(&ended);
        }
        for at in self.repairs.links_with_requests(now).collect::<Vec<_>>() {
            self.touch(at);
        }
        let started = self
            .repairs
            .start(self.repair_slots(), now, |at| self.links.get(at)?.origin());
        self.stats.repairs_started += started;
        if started > 0 {
            self.due.invalidate();
        }
    }

    /// How many repairs may run: none beside a snapshot, which brings the same rows.
    fn repair_slots(&self) -> usize {
        if self.catch_up.is_running() {
            0
        } else {
            self.t.active_repairs
        }
    }

    /// After a snapshot: drops the waiting repairs that it has made needless. spec: rep-15
    pub(crate) fn drop_matching_repairs(&mut self) {
        let mut repairs = std::mem::take(&mut self.repairs);
        repairs.retain(|r| {
            let (rows, hash) = r.announced;
            self.cells
                .shelf_at(r.limiter, r.epoch)
                .is_some_and(|shelf| {
                    let matches = match r.origin {
                        ALL => self.cells.whole_of(shelf, self.me) == r.announced,
                        origin => self.compare(shelf, origin, rows, hash),
                    };
                    !matches && !self.cells.is_saturated(shelf)
                })
        });
        self.repairs = repairs;
        self.due.invalidate();
    }

    /// What helped, and what went unanswered (it may have been lost), is tried again soon; only
    /// what was answered and still differs backs off further and further. spec: rep-9
    fn repair_ended(&mut self, r: &Repair) {
        if r.origin == ALL {
            return; // spec: dis-8
        }
        let now = self.now.mono_ns;
        let Some(wait) = r.retry_ns(self.t.repair_backoff_ns) else {
            return;
        };
        let Some(shelf) = self.cells.shelf_at(r.limiter, r.epoch) else {
            return;
        };
        if let Some(backoff) = self.backoff(shelf, r.origin) {
            backoff.doublings = backoff.doublings.min(1);
            backoff.next_ns = backoff.next_ns.min(now + wait);
        }
    }

    pub(crate) fn repairs_deadline_ns(&self) -> Option<u64> {
        self.repairs
            .deadline_ns(self.repair_slots(), self.now.mono_ns, |at| {
                self.links.get(at)?.origin()
            })
    }

    /// The next request for a link, with this member's own sums.
    pub(crate) fn next_ask(&mut self, at: usize, link: &Link) -> Option<Ask> {
        let now = self.now.mono_ns;
        let peer = link.origin();
        let (r, first, n) = self.repairs.next_request(at, link.tx.srtt_ns, now)?;
        let (limiter, epoch, origin, bits) = (r.limiter, r.epoch, r.origin, r.parts_log2);
        let own = origin == self.me;
        let idx = self.cells.origins.find(origin);
        let whole = origin == ALL;
        let sums = match self.cells.shelf_at(limiter, epoch) {
            _ if whole => self.whole_ask((limiter, epoch), bits, first, n as usize),
            Some(shelf) if own || idx.is_some() => {
                let which = if own { None } else { idx };
                self.cells
                    .partition_sums(shelf, which, bits, first, n as usize)
            }
            _ => vec![0; n as usize],
        };
        let short = self.limiters.wire_name(limiter, epoch)?;
        let named = (!whole && (peer != Some(origin) || own)).then_some(origin);
        self.stats.requests_out += 1;
        Some(Ask {
            whole,
            scope: Scope {
                limiter: short,
                epoch,
                origin: named,
            },
            parts_log2: bits,
            first,
            sums: sums.into_iter().map(low_bits).collect(),
        })
    }

    /// Rows of a scope arrived: a repair of it is being answered.
    pub(crate) fn repair_progressed(
        &mut self,
        at: usize,
        limiter: u16,
        epoch: u64,
        origin: Origin,
        raised: u64,
    ) {
        let now = self.now.mono_ns;
        let srtt = self.links.get(at).map_or(0, |l| l.tx.srtt_ns);
        self.repairs
            .on_rows(at, (limiter, epoch, origin), raised, srtt, now);
    }

    /// A peer asks for rows that differ.
    pub(crate) fn on_request(&mut self, at: usize, request: &DigestRequest<'_>) {
        self.stats.requests_in += 1;
        let DigestRequest {
            scope,
            parts_log2,
            first,
            sums,
        } = *request;
        let limiter = self.accept_scope(scope.limiter, scope.epoch, 0);
        let own = scope.origin.is_none_or(|o| o == self.me);
        let origin = if own { None } else { scope.origin };
        let kept = limiter
            .and_then(|l| self.cells.shelf_at(l, scope.epoch))
            .is_some_and(|shelf| {
                let idx = origin.and_then(|o| self.cells.origins.find(o));
                (own || idx.is_some()) && self.digest_of(shelf, idx).is_some()
            });
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        if !kept || (origin.is_some_and(is_archive) && !link.takes_archives()) {
            if link.not_kept.len() < MAX_JOBS_PER_LINK {
                link.not_kept.push_back(NotKept {
                    scope,
                    backoff_ms: 60_000,
                });
            }
            return;
        }
        if link.jobs.len() >= MAX_JOBS_PER_LINK {
            self.stats.requests_refused += 1;
            return;
        }
        link.jobs.push_back(Job {
            limiter: limiter.unwrap_or(0),
            epoch: scope.epoch,
            origin,
            parts_log2,
            first,
            sums: sums.collect(),
            differ: None,
            ids: Vec::new(),
        });
    }

    /// The next cell of a job; `None` when the job is done. The flag says whose count is meant.
    pub(crate) fn job_next(&self, job: &mut Job) -> Option<(u32, u32, Option<u16>)> {
        let shelf = self.cells.shelf_at(job.limiter, job.epoch)?;
        let origin = match job.origin {
            None => None,
            Some(name) => Some(self.cells.origins.find(name)?),
        };
        if job.differ.is_none() {
            let n = job.sums.len();
            let mine = self
                .cells
                .partition_sums(shelf, origin, job.parts_log2, job.first, n);
            let differ = (job.first..).zip(mine.into_iter().zip(&job.sums));
            let mut parts: Vec<u32> = differ
                .filter(|(_, (m, t))| low_bits(*m) != **t)
                .map(|(p, _)| p)
                .collect();
            parts.reverse();
            job.differ = Some(parts);
        }
        loop {
            while let Some(id) = job.ids.pop() {
                // An evicted cell's id may belong to another rule or epoch by now.
                if self.cells.shelf_of(id) == Some(shelf) {
                    return Some((shelf, id, origin));
                }
            }
            let part = job.differ.as_mut()?.pop()?;
            job.ids = self
                .cells
                .partition_ids(shelf, origin, job.parts_log2, part);
        }
    }

    /// The peer has nothing of what we asked for: do not ask again soon. spec: rep-9
    pub(crate) fn on_not_kept(&mut self, at: usize, not_kept: &NotKept) {
        self.stats.not_kept_in += 1;
        self.due.invalidate();
        let Some(limiter) = self.limiters.named(not_kept.scope.limiter) else {
            return;
        };
        let me = self.me;
        let peer = self.links.get(at).and_then(|l| l.origin());
        let epoch = not_kept.scope.epoch;
        let named = not_kept.scope.origin;
        self.repairs
            .cancel(at, (limiter, epoch, named.or(peer).unwrap_or(me)));
    }

    /// The clock was stepped: what was refused as too old or too new may count now.
    pub(crate) fn ask_all(&mut self) {
        self.due.invalidate();
        for link in self.links.iter_mut().filter(|l| l.up) {
            link.ask_digests = true;
            link.hello_owed = true;
        }
    }

    /// A member that started, or heard nobody for a while, asks a few peers, one after the other,
    /// for the digests of everything they hold. spec: rep-8
    pub(crate) fn ask_someone(&mut self) {
        let now = self.now.mono_ns;
        if !self.repairs.wants_full_list(now) {
            return;
        }
        let next = self
            .links
            .iter_mut()
            .filter(|l| l.up && !l.asked)
            .min_by_key(|l| l.origin().map(|o| o.node));
        if let Some(link) = next {
            link.asked = true;
            self.due.invalidate();
            link.ask_digests = true;
            link.hello_owed = true;
            self.repairs.asked_for_full_list(now);
        }
    }
}

/// The low 32 bits of a sum, as requests carry them.
fn low_bits(sum: u64) -> u32 {
    crate::store::low_half(sum)
}
