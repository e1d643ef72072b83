//! Keeps what a request's costs need from before an internal redirect.
//!
//! A cost is read after the response. By then a redirect may have replaced the URI, and nginx
//! forgets an upstream's headers if it contacts another. A cost is either the template of `cost=`,
//! or a policy's price: a sum of *amounts*, each at a *weight* that another attribute can select.
//!
//! If a rule's cost reads only an upstream's headers, the costs that the upstreams report are added
//! up. The amounts that a price takes from those headers are added up too. Each amount has the
//! weight that its own upstream names, and is rounded up for each upstream. For example, an
//! application reports 30 and redirects with `X-Accel-Redirect` to a backend that reports 12, so
//! the request costs 42.
//!
//! - A later upstream need not report, unless it has received the request as the fallback of one
//!   that failed (`error_page` with `=`), or never answers.
//! - A weight that depends on a variable of `set` is that of each upstream's location.
//! - A price has the path and the query of the moment when its rule admitted the request, unless it
//!   also reads the response or a variable of `set`.
//! - A `cost=` has the path and the query of the last redirect, unless that leaves it empty.
//! - If a limit denies the request after a redirect, the request pays for the upstreams that it has
//!   used, by the status that it had before.
// defines: slt-16

use gabion_rule::RuleIdx;
use gabion_rule::price::Kind;

use crate::config::catalog::Catalog;
use crate::config::cost::is_upstream_header;
use crate::config::lint::timing::{Inputs, UriUse};

/// Identifies an upstream of one request, by the address of nginx's structure for it.
pub(crate) type Upstream = usize;

/// An attribute that a price takes from an upstream's headers.
#[derive(Clone, Copy)]
pub(crate) struct PricedHeader {
    /// The attribute's number.
    pub(crate) index: usize,
    /// Whether it is an amount. Otherwise it selects a weight.
    pub(crate) is_amount: bool,
}

/// What a rule's cost reads that a redirect can change.
#[derive(Default)]
pub(crate) struct CostInputs {
    /// The attributes that are maps of the URI, by index. Evaluating them at admission is enough,
    /// since nginx caches the first result of a `map`.
    pub(crate) cached: Vec<usize>,
    /// The attributes that read the URI itself, by index.
    pub(crate) copied: Vec<usize>,
    /// Whether its `cost=` reads the URI itself.
    pub(crate) is_cost_copied: bool,
    /// The attributes that select a weight by a variable of `set`, by index.
    pub(crate) assigned: Vec<usize>,
    /// The attributes that come from an upstream's headers.
    pub(crate) headers: Vec<PricedHeader>,
}

impl CostInputs {
    /// Sorts the inputs of a rule's cost. `own_cost` is the template of its `cost=`.
    pub(crate) fn of(
        catalog: &Catalog,
        rule: RuleIdx,
        own_cost: Option<&String>,
        inputs: &Inputs,
    ) -> Self {
        let mut all = Self {
            is_cost_copied: own_cost.is_some_and(|cost| inputs.use_of_uri(cost) == UriUse::Direct),
            ..Self::default()
        };
        let Some(price) = catalog.table.price(rule, Kind::Cost) else {
            return all;
        };
        let attributes = catalog.table.attributes().attributes();
        // A price may name derived attributes. `sources_of` leads from those to the attributes that
        // nginx supplies, each of which is then sorted by its template.
        let names = Vec::from_iter(price.names().flat_map(|name| attributes.sources_of(name)));
        let sources = catalog.sources.iter().enumerate();
        for (index, source) in sources.filter(|(_, source)| names.contains(&source.name)) {
            let is_amount = price.names().any(|name| name == source.name);
            match inputs.use_of_uri(&source.template) {
                UriUse::Cached => all.cached.push(index),
                UriUse::Direct => all.copied.push(index),
                UriUse::None if is_upstream_header(&source.template) => {
                    all.headers.push(PricedHeader { index, is_amount });
                }
                UriUse::None if !is_amount && inputs.is_assigned(&source.template) => {
                    all.assigned.push(index);
                }
                UriUse::None => {}
            }
        }
        all
    }
}

/// Values that stand in for attributes, each with the attribute's index.
pub(crate) type Given = Vec<(usize, Vec<u8>)>;

/// How far a request has come at an upstream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reception {
    /// Nothing was sent to the upstream, as when it refused the connection.
    Unreached,
    /// The upstream has received the request, but has sent no response head.
    Unanswered,
    /// The upstream has sent the head of a response.
    Answered,
}

/// What one upstream has reported.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) upstream: Upstream,
    pub(crate) reception: Reception,
    /// Whether a later upstream owes a report of its own, because it is this upstream's fallback or
    /// has received the request without answering.
    pub(crate) has_successor: bool,
    /// The cost that the upstream has reported for each rule with `cost=`.
    pub(crate) costs: Vec<(RuleIdx, u64)>,
    /// Every header that a price reads. A missing one is empty.
    pub(crate) headers: Vec<(PricedHeader, Vec<u8>)>,
}

impl Answer {
    /// Whether this upstream has failed, or a later one owes a report. Its own report, if any, then
    /// does not excuse a later upstream from reporting.
    fn is_superseded(&self) -> bool {
        self.has_successor || self.reception == Reception::Unanswered
    }

    pub(crate) fn cost(&self, rule: RuleIdx) -> Option<u64> {
        let (_, cost) = self.costs.iter().find(|(index, _)| *index == rule)?;
        Some(*cost)
    }
}

/// What a life cycle's costs read when it begins.
#[derive(Default)]
pub(crate) struct Copies {
    /// The attributes that prices take from the URI.
    pub(crate) of_uri: Given,
    /// The value of each `cost=` that reads the URI. It applies only if the value is empty after a
    /// redirect, since an upstream may report a cost in the redirect's URI.
    pub(crate) costs: Vec<(RuleIdx, u64)>,
    /// The values of [`CostInputs::assigned`]. Each location with an upstream replaces them.
    pub(crate) assigned: Given,
}

/// The answers of one life cycle.
pub(crate) struct Reported {
    /// The upstream that had answered before the life cycle began.
    foreign: Option<Upstream>,
    copies: Copies,
    /// Oldest first.
    answers: Vec<Answer>,
}

impl Reported {
    /// Starts empty. `foreign` is the upstream that the request already has, whose cost is not this
    /// life cycle's.
    pub(crate) fn after(foreign: Option<Upstream>, copies: Copies) -> Self {
        Self {
            foreign,
            copies,
            answers: Vec::new(),
        }
    }

    /// Whether there is an upstream, and it came after the life cycle began.
    pub(crate) fn is_own(&self, upstream: Option<Upstream>) -> bool {
        upstream.is_some() && upstream != self.foreign
    }

    pub(crate) fn copied_cost(&self, rule: RuleIdx) -> Option<u64> {
        let (_, cost) = self.copies.costs.iter().find(|(index, _)| *index == rule)?;
        Some(*cost)
    }

    /// Whether a weight depends on a variable of `set`, so that `reassign` is needed.
    pub(crate) fn reads_assigned(&self) -> bool {
        !self.copies.assigned.is_empty()
    }

    /// Notes the weights of the next upstream.
    pub(crate) fn reassign<'v>(&mut self, read: impl Fn(usize) -> &'v [u8]) {
        for (index, value) in &mut self.copies.assigned {
            *value = read(*index).to_vec();
        }
    }

    /// Keeps an answer, once. A request may pass several locations before its next upstream.
    pub(crate) fn keep(&mut self, answer: &Answer) {
        let mut kept = self.answers.iter();
        if kept.any(|kept| kept.upstream == answer.upstream) || !self.is_own(Some(answer.upstream))
        {
            return;
        }
        let mut answer = answer.clone();
        // The weights of this upstream's location are kept with its headers, since the next
        // location replaces them.
        for (index, value) in self.copies.assigned.clone() {
            let is_amount = false;
            answer
                .headers
                .push((PricedHeader { index, is_amount }, value));
        }
        self.answers.push(answer);
    }

    pub(crate) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Decides by the last `upstream` whether the earlier reports are the whole cost.
    ///
    /// If the last upstream received the request and never answered, it did work that nobody has
    /// reported. The walk goes back to the latest upstream that was reached, and sets its
    /// `has_successor`. If the last upstream was never reached, it did no work, so the walk clears
    /// that field instead.
    pub(crate) fn close(&mut self, upstream: Option<Upstream>, last: Reception) {
        if last == Reception::Answered {
            return;
        }
        let all = self.answers.iter_mut().rev();
        for answer in all.filter(|kept| Some(kept.upstream) != upstream) {
            answer.has_successor = last == Reception::Unanswered;
            if answer.reception != Reception::Unreached {
                break;
            }
        }
    }

    /// The answers of the upstreams before the `present` one, latest first.
    pub(crate) fn before(&self, present: Option<Upstream>) -> impl Iterator<Item = &Answer> {
        let all = self.answers.iter().rev();
        all.filter(move |answer| Some(answer.upstream) != present)
    }

    /// The earlier answers since the last one that failed. The `present` upstream need not repeat
    /// their reports.
    pub(crate) fn standing(&self, present: Option<Upstream>) -> impl Iterator<Item = &Answer> {
        self.before(present)
            .take_while(|answer| !answer.is_superseded())
    }

    /// The values that replace attributes in the price of the `present` upstream, whose headers
    /// `read` gives.
    ///
    /// They are the copies from the URI, and stand-ins for the headers that it lacks. An amount
    /// becomes 0 only if a `standing` answer has reported it, and otherwise stays missing.
    pub(crate) fn given<'v>(
        &self,
        present: Option<Upstream>,
        read: impl Fn(usize) -> &'v [u8],
    ) -> Given {
        let mut all = self.copies.of_uri.clone();
        let standing = self.standing(present).count();
        for (age, answer) in self.before(present).enumerate() {
            for (header, value) in &answer.headers {
                let is_known = all.iter().any(|(index, _)| *index == header.index);
                if is_known || value.is_empty() || !read(header.index).is_empty() {
                    continue;
                }
                // The present upstream lacks this header. An amount that was reported earlier is
                // added separately, so it is 0 here. A weight is taken over from the earlier
                // upstream.
                if header.is_amount && age < standing {
                    all.push((header.index, b"0".to_vec()));
                } else if !header.is_amount && !answer.is_superseded() {
                    all.push((header.index, value.clone()));
                }
            }
        }
        all
    }
}
