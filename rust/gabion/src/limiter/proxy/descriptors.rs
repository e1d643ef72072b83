//! Assembles descriptors from a proxy's attributes, for the rules without `match: request`.
//!
//! One descriptor is built for each set of keys that the rules of the request's domain use, and is
//! left out if the request lacks any of its values. One more descriptor stands for the request as a
//! whole. All descriptors are then decided together, on the slow path.

use std::time::Instant;

use gabion_rule::program::Program;
use gabion_rule::{Dropped, RuleIdx};
use smallvec::SmallVec;

use super::Member;
use super::frame::{Read, Values};
use crate::limiter::Decision;
use crate::limiter::attributes::{All, Attributes, Frame};
use crate::limiter::domain::Domain;
use crate::limiter::request::{Request, SelectOne};
use crate::limiter::run::AsyncContext;
use crate::limiter::workers::Turn;
use crate::runtime::Ruleset;
use gabion_pipeline::{Descriptor, Entry, Matched, Selector};

/// Selects the rules for each assembled descriptor. The descriptor that stands for the whole
/// request is passed to `of_request` instead.
struct WithDescriptors<'d, S> {
    of_request: &'d S,
    /// The domain's compiled rules; `None` if all of them are disabled.
    program: Option<&'d Program>,
    descriptors: &'d [Attributes<'d>],
}

impl<S: SelectOne> SelectOne for WithDescriptors<'_, S> {
    #[inline(always)]
    fn add(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
        index: usize,
    ) -> Matched {
        // An assembled descriptor has `All::Listed`, and the whole request has `All::Framed`.
        match self.descriptors[index] {
            Attributes {
                all: All::Listed(_),
                pairs: Some(entries),
                domain: Some(domain),
            } => selector.whole_in(self.program, domain, Descriptor(entries)),
            _ => self.of_request.add(selector, index),
        }
    }
}

impl Member {
    /// Decides a request with each of its domain's descriptors whose keys all have a value.
    ///
    /// `turn` has the policy and the thread's buffers, and `values` reads the request's attributes.
    /// `sampled_at` is set if the decision is timed for the admin API, and `context` keeps the
    /// state of a request that must wait.
    #[inline(never)]
    pub(super) fn decide_descriptors<'x, 'r: 'x, 'v: 'r>(
        &self,
        turn: &mut Turn<'_>,
        values: &Values<'_, 'x, '_, 'r, impl Read<'v>>,
        hits: u64,
        sampled_at: Option<Instant>,
        context: &mut AsyncContext<'_>,
    ) -> Decision<'_> {
        let domain = values.inputs.domain;
        // The entries of all descriptors share one list, and `ends` has the end of each.
        let mut entries = SmallVec::<[Entry<'_>; 16]>::new();
        let mut ends = SmallVec::<[usize; 8]>::new();
        for keys in &domain.descriptors {
            let start = entries.len();
            entries.extend(keys.iter().map_while(|index| values.inputs.entry(*index)));
            if entries.len() == start + keys.len() {
                ends.push(entries.len());
            } else {
                entries.truncate(start);
            }
        }
        let mut descriptors = SmallVec::<[Attributes<'_>; 9]>::new();
        // With no descriptor at all, the whole request is added anyway, so that it is reported as
        // matching no rule.
        if domain.has_request_rules || ends.is_empty() {
            descriptors.push(as_a_whole(domain, values));
        }
        let mut start = 0;
        for &end in &ends {
            descriptors.push(Attributes {
                domain: Some(domain.name.as_bytes()),
                // `all` is what rules with `match: request` see. It is empty, so that those rules
                // are not charged again for this descriptor.
                all: All::Listed(&[]),
                pairs: Some(&entries[start..end]),
            });
            start = end;
        }
        let select = WithDescriptors {
            of_request: values,
            program: domain.program.as_deref(),
            descriptors: &descriptors,
        };
        let request = Request {
            policy: turn.policy,
            descriptors: &descriptors,
            hits,
            sampled_at,
            frame: Some(values),
        };
        request.decide(turn, &self.0.reporter, Some(context), &select)
    }
}

/// The descriptor that rules with `match: request` see. Its `pairs` are empty, so that no other
/// rule matches. They are not `None`, which would mark a charge for a response.
pub(super) fn as_a_whole<'d>(domain: &'d Domain, frame: &'d dyn Frame) -> Attributes<'d> {
    Attributes {
        domain: Some(domain.name.as_bytes()),
        all: All::Framed(frame),
        pairs: Some(&[]),
    }
}
