//! Merges forwarded rows into the store, and queues what was new to be forwarded again.

use gabion_wire::{Origin, Spread};

use crate::node::Node;
use crate::store::origins::OriginIdx;
use crate::store::Refused;

impl Node {
    /// Rows of many origins arrived. spec: dis-1, dis-12, dis-13
    pub(crate) fn on_spread(&mut self, at: usize, spread: &Spread<'_>) {
        let now = self.now.mono_ns;
        let rows = spread.rows().count() as u64;
        self.stats.rows_in += rows;
        let Some(limiter) = self.accept_scope(spread.limiter, spread.epoch, rows) else {
            return;
        };
        let Some(sender) = self.links.get(at).and_then(|l| l.origin()) else {
            return;
        };
        let shelf = match self.cells.shelf_or_new(limiter, spread.epoch) {
            Ok(shelf) => shelf,
            Err(why) => return self.refused(why, Some(sender)),
        };
        let names: Vec<Origin> = std::iter::once(sender).chain(spread.origins()).collect();
        let before = self.stats.rows_raised;
        let answer = self.is_answer(at, limiter, spread.epoch);
        if !answer {
            self.spread.heard_ns = Some(now);
        }
        let forward = !answer || self.spread.may_forward(rows, now);
        let mut rises = self.take_spread(shelf, spread, &names, forward);
        // What is caught up with was not under way. spec: bnd-5
        let caught_up = self.links.get(at).is_some_and(|link| link.caught_up);
        rises.sort_unstable();
        for run in rises
            .chunk_by(|a, b| a.0 == b.0)
            .filter(|_| !answer || caught_up)
        {
            let hits = run.iter().map(|(_, rise)| u64::from(*rise)).sum();
            let jump = run.last().map_or(0, |(_, rise)| *rise);
            self.note_flow(limiter, run[0].0, (hits, jump));
        }
        let raised = self.stats.rows_raised - before;
        self.whole_progressed(at, limiter, spread.epoch, raised);
    }

    /// Gives what rose: origin and by how much.
    fn take_spread(
        &mut self,
        shelf: u32,
        spread: &Spread<'_>,
        names: &[Origin],
        forward: bool,
    ) -> Vec<(OriginIdx, u32)> {
        let mut rises = Vec::new();
        let index: Vec<Option<OriginIdx>> = names
            .iter()
            .map(|name| {
                let wanted = *name != self.me && self.cells.accepts(shelf, *name);
                wanted.then(|| self.cells.origins.intern(*name)).flatten()
            })
            .collect();
        let mut counts: Vec<(OriginIdx, u32)> = Vec::new();
        for (key, each) in spread.keys() {
            counts.clear();
            let mut own = 0;
            for (number, count) in each {
                let at = usize::from(number);
                match (index.get(at).copied().flatten(), names.get(at)) {
                    (Some(origin), _) => counts.push((origin, count)),
                    (None, Some(name)) if *name == self.me => own = own.max(count),
                    (None, Some(name)) if !self.cells.accepts(shelf, *name) => {}
                    (None, name) => self.refused(Refused::Origins, name.copied()),
                }
            }
            // Each origin once, with its largest count.
            counts.sort_unstable_by_key(|(origin, count)| (*origin, std::cmp::Reverse(*count)));
            counts.dedup_by_key(|(origin, _)| *origin);
            self.take_key(shelf, key, own, &mut counts, forward);
            rises.append(&mut counts);
        }
        rises
    }

    fn take_key(
        &mut self,
        shelf: u32,
        key: gabion_rule::Key,
        own: u32,
        counts: &mut Vec<(OriginIdx, u32)>,
        forward: bool,
    ) {
        let creator = counts.first().map(|(origin, _)| *origin);
        let creator = if own > 0 { None } else { creator };
        let all = counts.clone();
        let total = all
            .iter()
            .fold(own, |sum, (_, count)| sum.saturating_add(*count));
        let id = match self.cells.find_or_insert(shelf, key, creator, total) {
            Ok(id) => id,
            Err(why) => {
                counts.clear();
                return self.refused_all(why, &all);
            }
        };
        // A peer kept counts of this very incarnation: they are ours. spec: rep-11
        if own > 0 && self.cells.raise_own(id, own) {
            self.stats.rows_raised += 1;
            self.own_count_returned(shelf, id);
        }
        if let Err(why) = self.cells.raise_many(shelf, id, counts) {
            let refused: Vec<_> = all
                .iter()
                .filter(|(origin, _)| self.cells.count_of(id, *origin) == 0)
                .copied()
                .collect();
            self.refused_all(why, &refused);
        }
        if counts.is_empty() {
            return;
        }
        self.stats.rows_raised += counts.len() as u64;
        self.tell(id);
        self.requeue(shelf, id);
        self.rises_in_hits(shelf, id, counts);
        if forward {
            for (origin, _) in counts.iter() {
                if !self.cells.origins.is_archive(*origin) {
                    self.is_news(shelf, id, *origin);
                }
            }
        }
    }

    fn refused_all(&mut self, why: Refused, counts: &[(OriginIdx, u32)]) {
        for (origin, _) in counts {
            let name = self.cells.origins.name(*origin);
            self.refused(why, name);
        }
    }
}
