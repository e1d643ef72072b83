//! Keeps the place between the pages of an export, so that its time grows linearly.
//!
//! Every page needs the former customers, and the shared counters of all earlier pages. A bookmark
//! only saves that work: a page without one does it again. Each process has its own, so a worker of
//! nginx first catches up with the pages that other workers have written.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use gabion_observe::billing::FormerEntries;
use gabion_rule::lists::Snapshot;
use gabion_rule::{Key, RuleTable};
use gabion_support::sync::lock;

use super::counters::Candidate;
use super::customers::{Customer, Customers};
use crate::usage::period::Period;

/// A caller that has paused for longer may have abandoned its export.
const KEPT_S: u64 = 60;

static LAST: Mutex<Option<Bookmark>> = Mutex::new(None);

pub(super) struct Bookmark {
    subject: Subject,
    /// The former entries of each column, in the order of `subject`.
    former: Vec<Arc<FormerEntries>>,
    /// The customers that have left or changed.
    pub(super) changed: Vec<Box<[u8]>>,
    pub(super) cursor: Cursor,
    /// For each rule, the shared counters of the customers before the cursor.
    pub(super) shared: Vec<BTreeSet<Key>>,
    used_s: u64,
}

/// What an export is of.
#[derive(PartialEq, Eq)]
pub(super) struct Subject {
    /// The address of the rules, which tells the members of one process apart.
    member: usize,
    period: Period,
    /// The name of each column, and the digest of its entries.
    columns: Vec<(String, Option<u64>)>,
    /// The name of each rule's counters, its reset generation, and the start of its period.
    rules: Vec<(u64, u32, u64)>,
}

impl Subject {
    pub(super) fn of(
        table: &RuleTable,
        period: Period,
        customers: &Customers<'_>,
        rules: &[Candidate<'_>],
    ) -> Self {
        let columns = customers.columns();
        let rules = rules.iter().map(|rule| (&rule.limit, rule.since_s));
        Subject {
            member: std::ptr::from_ref(table).addr(),
            period,
            columns: Vec::from_iter(columns.map(|column| (column.name.into(), column.digest()))),
            rules: Vec::from_iter(
                rules.map(|(limit, since_s)| (limit.counter_name, limit.state.generation, since_s)),
            ),
        }
    }
}

impl Bookmark {
    /// The bookmark from which the page at `offset` can be reached. A first page starts afresh.
    pub(super) fn take(offset: usize, now_s: u64) -> Option<Self> {
        let last = lock(&LAST).take();
        last.filter(|last| last.cursor.offset <= offset && now_s.abs_diff(last.used_s) <= KEPT_S)
    }

    /// `earlier` if it is of this subject, or else a bookmark before the first customer.
    pub(super) fn resume(
        earlier: Option<Self>,
        subject: Subject,
        customers: &Customers<'_>,
        since_s: u64,
    ) -> Self {
        let earlier = earlier.filter(|earlier| earlier.subject == subject);
        earlier.unwrap_or_else(|| Bookmark {
            former: Vec::from_iter(customers.columns().map(|column| column.former.clone())),
            changed: Vec::from_iter(customers.changed(since_s).into_iter().map(Box::from)),
            cursor: Cursor::default(),
            shared: vec![BTreeSet::new(); subject.rules.len()],
            used_s: 0,
            subject,
        })
    }

    /// Leaves it for the next page.
    pub(super) fn keep(self, now_s: u64) {
        *lock(&LAST) = Some(Bookmark {
            used_s: now_s,
            ..self
        });
    }

    /// The former entries of a column, if its present ones have not changed.
    pub(super) fn former_of(
        &self,
        table: &RuleTable,
        name: &str,
        entries: &Snapshot,
    ) -> Option<Arc<FormerEntries>> {
        let is_same =
            |(known, digest): &(String, _)| known == name && *digest == Some(entries.digest());
        let at = self.subject.columns.iter().position(is_same)?;
        (self.subject.member == std::ptr::from_ref(table).addr()).then(|| self.former[at].clone())
    }
}

/// A place among the customers: the present ones, and then those that have left or changed.
#[derive(Default)]
pub(super) struct Cursor {
    /// The number of customers before it.
    offset: usize,
    /// The position of the next present key in the list.
    position: usize,
}

impl Cursor {
    /// Moves to `end`, and gives the customers on the way.
    pub(super) fn advance<'c>(
        &mut self,
        end: usize,
        entries: &'c Snapshot,
        changed: &'c [Box<[u8]>],
    ) -> impl Iterator<Item = Customer<'c>> {
        let present = usize::try_from(entries.count()).unwrap_or(usize::MAX);
        let mut keys = entries.keys(self.position);
        (self.offset..end).map_while(move |offset| {
            let customer = match offset.checked_sub(present) {
                Some(at) => Customer::Changed(changed.get(at)?),
                None => {
                    let (key, position) = keys.next()?;
                    self.position = position;
                    Customer::Present(key)
                }
            };
            self.offset = offset + 1;
            Some(customer)
        })
    }
}
