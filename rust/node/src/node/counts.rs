//! Merges counts into the store, from this member and its peers, and reads them back.
//!
//! Counts merge by maximum per origin, so repeated or reordered updates do no harm. A local
//! increase is queued for publication. A remote increase queues the key's new total as an effect,
//! and may be relayed or forwarded.

use std::cmp::Ordering;

use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_wire::{Origin, Row, Rows, Scope, Spread};

use crate::api::{Input, Now};
use crate::interval::{Interval, Record, hits_between};
use crate::membership::link::Link;
use crate::node::Node;
use crate::repair::Subject;
use crate::store::Refused;
use crate::store::origins::{NO_ORIGIN, OriginIdx};

/// How many earlier intervals of a token bucket can have unpublished hits. Hits wait at most a
/// heartbeat (500 ms), which is two of the shortest intervals.
const WAITING_INTERVALS: u64 = 2;

/// The rows of a received section, decoded once. The buffers are reused between sections.
#[derive(Default)]
pub(super) struct Batch {
    keys: Vec<Key>,
    counts: Vec<u32>,
}

impl Batch {
    fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        let pairs = self.keys.iter().zip(&self.counts);
        pairs.map(|(&key, &count)| Row { key, count })
    }
}

impl Node {
    /// Handles [`Input::Own`]: raises this member's count of a key, and queues it for publication.
    /// A count for an epoch that has expired or is too far ahead is dropped.
    pub(super) fn on_own(&mut self, limiter: RuleIdx, key: Key, epoch: u64, count: u32) {
        if self.cx.classify_epoch(limiter, epoch) != Some(Ordering::Equal) {
            self.cx.stats.drop_own += 1;
            return;
        }
        if count == 0 {
            return;
        }
        let group = match self.cx.cells.group_or_new(limiter, epoch) {
            Ok(group) => group,
            Err(why) => return self.cx.refused(why, None),
        };
        let id = match self.cx.cells.find_or_insert(group, key, None, count) {
            Ok(id) => id,
            Err(why) => return self.cx.refused(why, None),
        };
        let cell = self.cx.cells.cell(id);
        if self.cx.cells.raise_own(id, count) {
            let hits = u64::from(hits_between(epoch, cell.own, count));
            // Peers see the increase since the last published count as one jump, except that hits
            // which gathered in a deferred row say nothing about the key's rate.
            let has_gathered = self.replication.deferred.has_gathered(group, id, &self.cx);
            let before = if has_gathered { cell.own } else { cell.emitted };
            let jump = hits_between(epoch, before, count);
            // `NO_ORIGIN` stands for this member.
            self.note_flow(limiter, NO_ORIGIN, hits, jump);
            self.replication.deferred.note_hit(&self.cx);
            self.replication
                .queue(group, id, &mut self.forwarding, &mut self.cx);
        }
    }

    /// Merges a rows section received on link `link_id`.
    pub(super) fn on_rows(&mut self, link_id: usize, rows: &Rows<'_>) {
        let mut batch = std::mem::take(&mut self.received);
        batch.keys.clear();
        batch.counts.clear();
        for row in rows.rows {
            batch.keys.push(row.key);
            batch.counts.push(row.count);
        }
        self.on_batch(link_id, &rows.scope, &batch);
        self.received = batch;
    }

    /// Checks the limiter and epoch of a decoded section, merges its rows, and credits them to any
    /// repair that is waiting for them.
    fn on_batch(&mut self, link_id: usize, scope: &Scope, batch: &Batch) {
        let count = batch.keys.len() as u64;
        self.cx.stats.rows_in += count;
        let Some(limiter) = self.cx.accept_scope(scope.limiter, scope.epoch, count) else {
            return;
        };
        let Some(peer) = self.membership.links().get(link_id).and_then(Link::origin) else {
            return;
        };
        // A section without an origin has its sender's own rows. A sender names itself only for
        // rows that it has deferred, and it may then be holding back more.
        if scope.origin == Some(peer) {
            self.replication.deferred.note_arrival(self.cx.now.mono);
        }
        let origin = scope.origin.unwrap_or(peer);
        let before = self.cx.stats.rows_raised;
        self.take_rows(link_id, limiter, origin, scope, batch);
        let raised = self.cx.stats.rows_raised - before;
        self.repair.repair_progressed(
            link_id,
            Subject {
                limiter,
                epoch: scope.epoch,
                origin,
            },
            raised,
            &self.membership,
            &self.cx,
        );
    }

    /// Merges the rows of one origin, and relays the increases to peers that the origin cannot
    /// reach.
    ///
    /// The peer's hits leave less quota, which can make a key's unpublished local hits urgent, so
    /// each key that rose is evaluated again (`requeue`).
    fn take_rows(
        &mut self,
        link_id: usize,
        limiter: RuleIdx,
        origin: Origin,
        scope: &Scope,
        batch: &Batch,
    ) {
        let group = match self.cx.cells.group_or_new(limiter, scope.epoch) {
            Ok(group) => group,
            Err(why) => return self.cx.refused(why, Some(origin)),
        };
        self.cx.cells.prefetch(group, &batch.keys);
        if origin == self.cx.me {
            self.on_own_echo(group, batch);
            return;
        }
        // An archive of another set of retired origins could count hits twice.
        if !self.cx.cells.accepts(group, origin) {
            return;
        }
        let Some(idx) = self.cx.cells.intern_on(group, origin) else {
            return self.cx.refused(Refused::Origins, Some(origin));
        };
        let link = self.membership.links().get(link_id);
        let caught_up = link.is_some_and(Link::is_caught_up);
        let was_deferred = scope.origin == link.and_then(Link::origin);
        let relays = self.membership.relay_targets(origin, link_id);
        let mut hits = 0u64;
        let mut jump = 0u32;
        for row in batch.rows() {
            let raised = self
                .cx
                .cells
                .find_or_insert(group, row.key, Some(idx), row.count)
                .and_then(|id| Ok((id, self.cx.cells.raise_remote(group, id, idx, row.count)?)));
            match raised {
                Ok((_, 0)) => {}
                Ok((id, rise)) => {
                    let rise = hits_between(scope.epoch, row.count - rise, row.count);
                    hits += u64::from(rise);
                    jump = jump.max(rise);
                    self.cx.stats.rows_raised += 1;
                    self.cx.queue_total(id);
                    self.replication
                        .requeue(group, id, &mut self.forwarding, &mut self.cx);
                    for &to in &relays {
                        // If the relay queue is full, a list of digests lets the peer fetch the
                        // rest.
                        if !self.replication.relay(to, id, idx, &mut self.cx) {
                            self.repair.relist(to);
                        }
                    }
                }
                Err(why) => self.cx.refused(why, Some(origin)),
            }
        }
        // Neither catch-up nor deferred rows reflect the current hit rate. spec: bnd-5
        if hits > 0 && caught_up && !was_deferred {
            self.note_flow(limiter, idx, hits, jump);
        }
    }

    /// Adopts counts of this incarnation that a peer kept and this node lacks, and publishes them.
    ///
    /// A peer may hold a higher count than this node after an eviction, or after another nginx
    /// worker has taken over gossip with a new node. Without adopting it, this member's further
    /// hits would stay hidden behind the peer's maximum.
    // defines: rep-11
    fn on_own_echo(&mut self, group: u32, batch: &Batch) {
        for row in batch.rows() {
            let cells = &mut self.cx.cells;
            match cells.find_or_insert(group, row.key, None, row.count) {
                Ok(id) => {
                    if self.cx.cells.raise_own(id, row.count) {
                        self.cx.stats.rows_raised += 1;
                        self.own_count_returned(group, id);
                    }
                }
                Err(why) => self.cx.refused(why, Some(self.cx.me)),
            }
        }
    }

    /// Merges a forwarded section, which has rows of many origins, and passes its increases on to
    /// random peers. A member does this even if it sends its own rows to every peer, so that
    /// members with different settings interoperate. spec: dis-1, dis-12, dis-13
    pub(super) fn on_spread(&mut self, link_id: usize, spread: &Spread<'_>) {
        let now = self.cx.now.mono;
        let rows = spread.rows().count() as u64;
        self.cx.stats.rows_in += rows;
        let Some(limiter) = self.cx.accept_scope(spread.limiter, spread.epoch, rows) else {
            return;
        };
        let Some(sender) = self.membership.links().get(link_id).and_then(Link::origin) else {
            return;
        };
        let group = match self.cx.cells.group_or_new(limiter, spread.epoch) {
            Ok(group) => group,
            Err(why) => return self.cx.refused(why, Some(sender)),
        };
        // The section refers to origins by number, and 0 is its sender.
        let names: Vec<Origin> = std::iter::once(sender).chain(spread.origins()).collect();
        let before = self.cx.stats.rows_raised;
        // Rows that answer this member's repair request are passed on only at a limited rate.
        let answer = self.repair.is_answer(link_id, limiter, spread.epoch);
        let forward = self.forwarding.may_forward(rows, answer, now);
        let mut rises = self.take_spread(group, spread, &names, forward);
        // Catch-up traffic does not reflect the current hit rate. spec: bnd-5
        let link = self.membership.links().get(link_id);
        if !answer || link.is_some_and(Link::is_caught_up) {
            // Sorting groups the increases by origin, with each origin's largest last.
            rises.sort_unstable();
            for run in rises.chunk_by(|(a, _), (b, _)| a == b) {
                let hits = run.iter().map(|(_, rise)| u64::from(*rise)).sum();
                let (origin, jump) = run[run.len() - 1];
                self.note_flow(limiter, origin, hits, jump);
            }
        }
        let raised = self.cx.stats.rows_raised - before;
        // Credits the rows to a pending whole repair.
        self.repair.whole_progressed(
            link_id,
            limiter,
            spread.epoch,
            raised,
            &self.membership,
            &self.cx,
        );
    }

    /// Merges the section's counts, and returns the origin and size of each increase.
    fn take_spread(
        &mut self,
        group: u32,
        spread: &Spread<'_>,
        names: &[Origin],
        forward: bool,
    ) -> Vec<(OriginIdx, u32)> {
        let mut rises = Vec::new();
        let mut index: Vec<Option<OriginIdx>> = Vec::with_capacity(names.len());
        for &name in names {
            if name != self.cx.me && self.cx.cells.accepts(group, name) {
                index.push(self.cx.cells.intern_on(group, name));
            } else {
                index.push(None);
            }
        }
        let mut counts: Vec<(OriginIdx, u32)> = Vec::new();
        for (key, numbered) in spread.keys() {
            counts.clear();
            let mut own = 0;
            for (number, count) in numbered {
                let number = usize::from(number);
                // An origin has no index if it is this member, is an archive that is not accepted,
                // or found no space.
                match (index.get(number).copied().flatten(), names.get(number)) {
                    (Some(origin), _) => counts.push((origin, count)),
                    (None, Some(name)) if *name == self.cx.me => own = own.max(count),
                    (None, Some(name)) if !self.cx.cells.accepts(group, *name) => {}
                    (None, name) => self.cx.refused(Refused::Origins, name.copied()),
                }
            }
            // Each origin once, with its largest count.
            counts.sort_unstable_by_key(|(origin, count)| (*origin, std::cmp::Reverse(*count)));
            counts.dedup_by_key(|(origin, _)| *origin);
            self.take_key(group, key, own, &mut counts, forward);
            rises.append(&mut counts);
        }
        rises
    }

    /// Merges the forwarded counts of one key: `own` for this incarnation, and `counts` for other
    /// origins. Afterwards `counts` has only the origins that rose, each with its increase in hits.
    ///
    /// With `forward`, the increases count as recent and are passed on, except for those of an
    /// archive.
    fn take_key(
        &mut self,
        group: u32,
        key: Key,
        own: u32,
        counts: &mut Vec<(OriginIdx, u32)>,
        forward: bool,
    ) {
        // Each origin may create only a share of the store's cells. A new cell counts towards that
        // of its first remote origin, unless it has local hits.
        let creator = counts.first().map(|(origin, _)| *origin);
        let creator = if own > 0 { None } else { creator };
        let all = counts.clone();
        let total = all
            .iter()
            .fold(own, |sum, (_, count)| sum.saturating_add(*count));
        let id = match self.cx.cells.find_or_insert(group, key, creator, total) {
            Ok(id) => id,
            Err(why) => {
                counts.clear();
                return self.cx.refused_all(why, &all);
            }
        };
        // Adopt a count of this incarnation that a peer kept, as `on_own_echo` does.
        if own > 0 && self.cx.cells.raise_own(id, own) {
            self.cx.stats.rows_raised += 1;
            self.own_count_returned(group, id);
        }
        // A full store forwards only increases of counts that it holds. An evicted count would
        // otherwise look new on each return, and circulate until its epoch ends.
        // defines: dis-15
        let mut doubtful = Vec::new();
        if forward && self.cx.cells.is_saturated(group) {
            let origins = all.iter().map(|(origin, _)| *origin);
            doubtful.extend(origins.filter(|origin| self.cx.cells.count_of(id, *origin) == 0));
        }
        if let Err(why) = self.cx.cells.raise_many(group, id, counts) {
            let refused: Vec<_> = all
                .iter()
                .filter(|(origin, _)| self.cx.cells.count_of(id, *origin) == 0)
                .copied()
                .collect();
            self.cx.refused_all(why, &refused);
        }
        if counts.is_empty() {
            return;
        }
        self.cx.stats.rows_raised += counts.len() as u64;
        self.cx.queue_total(id);
        self.replication
            .requeue(group, id, &mut self.forwarding, &mut self.cx);
        self.rises_in_hits(group, id, counts);
        if forward {
            for (origin, _) in counts.iter() {
                if !self.cx.cells.origins().is_archive(*origin) && !doubtful.contains(origin) {
                    self.forwarding
                        .queue_update(group, id, *origin, &mut self.cx);
                }
            }
        }
    }

    /// Sets the wire name of a token bucket's intervals; the limiter's plain epochs keep theirs.
    /// `series` has the width and rate of the intervals that this member writes.
    pub fn name_bucket(&mut self, limiter: RuleIdx, name: u64, series: Interval) {
        self.cx.limiters.name_bucket(limiter, name, series);
    }

    /// Raises this incarnation's record of a key in an interval. False if it was already as high.
    pub fn record(
        &mut self,
        limiter: RuleIdx,
        key: Key,
        interval: Interval,
        record: Record,
        now: Now,
    ) -> bool {
        let (epoch, count) = interval.encode(record);
        let raises = count > self.own_count(limiter, key, epoch);
        if raises {
            self.handle(
                Input::Own {
                    limiter,
                    key,
                    epoch,
                    count,
                },
                now,
            );
        }
        raises
    }

    /// This incarnation's hits of a key in an interval, and the time of the first.
    pub fn own_hits(
        &self,
        limiter: RuleIdx,
        key: Key,
        interval: Interval,
    ) -> Option<(u32, ClusterTime)> {
        match interval.decode(
            interval.epoch(),
            self.own_count(limiter, key, interval.epoch()),
        ) {
            Record::Hits { hits, first_at } if hits > 0 => Some((hits, first_at)),
            _ => None,
        }
    }

    /// Calls `f` with every origin's records of a key, this incarnation's included.
    pub fn each_record(&self, limiter: RuleIdx, key: Key, f: &mut dyn FnMut(Interval, Record)) {
        self.counter(limiter, key).each_record(f);
    }

    /// Converts increases of a cell's counts into hits. The two differ for a token bucket's
    /// intervals.
    fn rises_in_hits(&self, group: u32, id: u32, rises: &mut [(OriginIdx, u32)]) {
        let epoch = self.cx.cells.group(group).map_or(0, |group| group.epoch);
        if Interval::of(epoch).is_some() {
            for (origin, rise) in rises {
                let count = self.cx.cells.count_of(id, *origin);
                *rise = hits_between(epoch, count.saturating_sub(*rise), count);
            }
        }
    }

    /// Re-evaluates whether a key's unpublished hits are urgent. Its token bucket lacks `used`
    /// tokens in the `current` interval.
    pub fn reconsider(&mut self, limiter: RuleIdx, key: Key, current: Interval, used: u64) {
        for back in 0..=WAITING_INTERVALS {
            let interval = current.at(current.start.saturating_sub(back * current.width_ns));
            if let Some(group) = self.cx.cells.group_at(limiter, interval.epoch())
                && let Some(id) = self.cx.cells.find(group, key)
            {
                self.replication
                    .queue_owing(group, id, used, &mut self.forwarding, &mut self.cx);
            }
        }
    }

    /// Records that a count was dropped on its way between the node and the table that decides
    /// requests. The limiter's bound allows for that until the epoch stops counting. spec: bnd-13
    pub fn note_loss(&mut self, limiter: RuleIdx, epoch: u64) {
        if usize::from(limiter) < self.cx.limiters.len() {
            self.cx.cells.note_loss(limiter, epoch);
        }
    }

    /// The counters of the next `count` totals that will be polled. Prefetches their cells.
    pub fn next_totals(&self, count: usize) -> impl Iterator<Item = (RuleIdx, Key)> + '_ {
        let cells = &self.cx.cells;
        cells.prefetch_counts(self.cx.outbox.next_totals().take(count));
        self.cx.outbox.next_totals().take(count).filter_map(|id| {
            let group = cells.group(cells.group_of(id)?)?;
            Some((group.limiter, cells.cell(id).key()))
        })
    }

    /// A hint that the recent counts of these keys are about to be read.
    pub fn prefetch(&self, limiter: RuleIdx, keys: &[Key]) {
        self.prefetch_newest(limiter, keys, Interval::LIVE as usize);
    }

    /// Like [`Node::prefetch`], for the given number of newest epochs.
    pub fn prefetch_newest(&self, limiter: RuleIdx, keys: &[Key], epochs: usize) {
        let newest = self.cx.cells.groups_of(limiter).rev();
        for (_, group) in newest.take(epochs) {
            self.cx.cells.prefetch(group, keys);
        }
    }

    /// Sum over all origins but this incarnation; 0 when nothing is known.
    pub fn remote_total(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u64 {
        self.cell_of(limiter, key, epoch)
            .map_or(0, |id| self.cx.cells.remote_total(id))
    }

    /// This incarnation's count, from [`Input::Own`] or from a peer that kept it; 0 when unknown.
    pub fn own_count(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u32 {
        self.cell_of(limiter, key, epoch)
            .map_or(0, |id| self.cx.cells.cell(id).own)
    }

    pub(super) fn cell_of(&self, limiter: RuleIdx, key: Key, epoch: u64) -> Option<u32> {
        self.cx
            .cells
            .find(self.cx.cells.group_at(limiter, epoch)?, key)
    }

    /// Records `hits` for rate measurement. `jump` is the largest increase of one count.
    /// spec: bnd-5
    fn note_flow(&mut self, limiter: RuleIdx, origin: OriginIdx, hits: u64, jump: u32) {
        let now = self.cx.now.mono;
        let pause = self.cx.t.heartbeat_ns;
        self.flows.note(limiter, origin, now, hits, jump, pause);
    }
}
