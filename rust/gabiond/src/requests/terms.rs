//! Translates a check into the protobuf request that the service decides, and the [`Terms`] that
//! such a request cannot express.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use gabion::remote::{Attempt, Call, Caller, Descriptor, Outcome, Pending, Scope, Selection};
use gabion_pipeline::{Entry, Summary};
use gabion_rule::{Matching, Mode, Rule, RuleIdx, RuleTable};
use smallvec::SmallVec;

use super::body::Check;
use super::reply::CANCELLED;
use super::{Details, Reply, status_entry};
use crate::answer::Answer;
use crate::forward_auth::select;
use crate::limits::DESCRIPTORS_MAX;
use crate::protocol::{RateLimitDescriptor, RateLimitRequest};
use crate::responder::Responder;

/// The attribute by which rules tell the report of a response from a request.
pub(super) const STATUS: &[u8] = b"status";

/// For each domain, the distinct keys of its rules that have `descriptors` and no `match`.
#[derive(Debug)]
pub(crate) struct ImpliedKeys(BTreeMap<String, BTreeSet<Vec<Vec<u8>>>>);

impl ImpliedKeys {
    pub(crate) fn of(rules: &[Rule]) -> Self {
        let mut domains = BTreeMap::<_, BTreeSet<_>>::new();
        for rule in rules {
            if rule.is_match_implied && rule.matching != Matching::Request {
                let mut keys = Vec::from_iter(rule.descriptors.iter().map(|part| part.key.clone()));
                keys.sort();
                domains.entry(rule.domain.clone()).or_default().insert(keys);
            }
        }
        Self(domains)
    }
}

/// What a check is translated for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Decision,
    /// The report of the response's status, for the rules with `charge`.
    Status(u16),
    /// The return of the quota that a request has used, although it was not served.
    Refund,
    /// The end of an attempt that was not served, and that no rule with `charge` may count.
    Withdrawal,
}

impl Purpose {
    /// The status that makes the call a report.
    fn status(self) -> Option<u16> {
        match self {
            Purpose::Decision | Purpose::Refund => None,
            Purpose::Status(status) => Some(status),
            Purpose::Withdrawal => Some(CANCELLED),
        }
    }

    /// Whether a rule takes part.
    fn includes(self, rule: &Rule) -> bool {
        match self {
            Purpose::Decision => true,
            Purpose::Status(_) | Purpose::Withdrawal => rule.charge.is_some(),
            Purpose::Refund => rule.charges_only_served() && rule.charge.is_none() && !rule.reserve,
        }
    }

    /// Whether any rule of the domain takes part.
    pub(super) fn concerns(self, rules: &RuleTable, domain: &str) -> bool {
        let mut all = rules.rules().iter();
        all.any(|rule| self.includes(rule) && rule.domain == domain)
    }
}

/// A [`Scope`] with the names of its rules. A reload during a wait changes their indices.
struct NamedScope {
    rules: Option<Arc<Vec<String>>>,
    is_subset: bool,
    is_charged: bool,
}

/// What an application's call has beyond its protobuf request.
pub(crate) struct Terms {
    purpose: Purpose,
    promises_status: bool,
    /// Whether the check costs more than an earlier check of its request.
    costs_more: bool,
    /// One for each descriptor.
    scopes: SmallVec<[NamedScope; 2]>,
}

impl Check {
    pub(super) fn translate(
        mut self,
        implied_keys: &ImpliedKeys,
        purpose: Purpose,
    ) -> Result<(RateLimitRequest, Terms), Reply> {
        let mut request = RateLimitRequest {
            domain: Bytes::copy_from_slice(self.domain.as_bytes()),
            ..RateLimitRequest::default()
        };
        if request.domain.is_empty() || self.attributes.0.is_empty() {
            let why = "its domain or its list of attributes is empty";
            return Err(Reply::invalid(StatusCode::BAD_REQUEST, why, why));
        }
        let mut terms = Terms {
            purpose,
            promises_status: self.will_report,
            costs_more: false,
            scopes: SmallVec::new(),
        };
        for earlier in std::mem::take(&mut self.after) {
            if earlier.domain == self.domain {
                terms.costs_more |= earlier.cost < self.cost;
                earlier.add_to(&mut request, &mut terms, implied_keys, true);
            }
        }
        self.add_to(&mut request, &mut terms, implied_keys, false);
        Ok((request, terms))
    }

    fn add_to(
        self,
        request: &mut RateLimitRequest,
        terms: &mut Terms,
        implied_keys: &ImpliedKeys,
        is_charged: bool,
    ) {
        let purpose = terms.purpose;
        let rules = self.rules.map(Arc::new);
        // A rule with `charge` never matches a descriptor whole, so a report needs no subsets.
        let implied_keys = match purpose.status() {
            Some(_) => None,
            None => implied_keys.0.get(&*self.domain),
        };
        for attributes in self.attributes.0 {
            // The service denies a request with too many, so no more need to be built.
            if request.descriptors.len() > DESCRIPTORS_MAX as usize {
                return;
            }
            let mut entries = attributes.0;
            let subsets = implied_keys.into_iter().flatten().filter_map(|keys| {
                let is_whole = keys.len() == entries.len() && !keys.iter().any(|key| key == STATUS);
                if is_whole {
                    None
                } else {
                    select(&entries, keys)
                }
            });
            let subsets = Vec::from_iter(subsets);
            // A request's own attribute of this name must not turn the request into a report.
            entries.retain(|entry| entry.key != STATUS);
            entries.extend(purpose.status().map(status_entry));
            for (position, entries) in [entries].into_iter().chain(subsets).enumerate() {
                request.descriptors.push(RateLimitDescriptor {
                    entries,
                    hits_addend: Some(self.cost),
                    ..RateLimitDescriptor::default()
                });
                terms.scopes.push(NamedScope {
                    rules: rules.clone(),
                    is_subset: position > 0,
                    is_charged,
                });
            }
        }
    }
}

impl Terms {
    /// Makes one attempt to decide the request.
    #[inline(never)]
    pub(crate) fn decide(
        &self,
        attempt: Attempt<'_, '_>,
        responder: &Responder,
        request: &RateLimitRequest,
        pending: Option<&mut Pending>,
    ) -> Outcome<Answer> {
        self.with_call(responder, request, |call| {
            attempt.decide(call, pending, |findings| {
                self.answer(responder, request, findings.summary)
            })
        })
    }

    pub(super) fn answer(
        &self,
        responder: &Responder,
        request: &RateLimitRequest,
        summary: &Summary<'_>,
    ) -> Answer {
        let response = responder.for_client(request, summary, responder.answers.request_headers);
        let mut details = Details::of(responder, summary);
        // Its rules may all have counted the request in an earlier call.
        details.is_matched |= self.scopes.iter().any(|scope| scope.is_charged);
        // A rule with `charge` that an earlier call has read gets the difference with the status.
        if self.costs_more {
            let mut rules = responder.rules.rules().iter();
            details.awaits_status |=
                rules.any(|rule| rule.charge.is_some() && rule.domain == request.domain);
        }
        Answer {
            details: Some(Box::new(details)),
            ..responder.answer_with(response, summary)
        }
    }

    /// Calls `decide` with the request as the limiter takes it.
    pub(super) fn with_call<T>(
        &self,
        responder: &Responder,
        request: &RateLimitRequest,
        decide: impl FnOnce(&Call<'_>) -> T,
    ) -> T {
        let mut all_entries = SmallVec::<[SmallVec<[Entry<'_>; 8]>; 2]>::new();
        for descriptor in &request.descriptors {
            let entries = descriptor.entries.iter();
            all_entries.push(entries.map(|entry| (&*entry.key, &*entry.value)).collect());
        }
        let mut descriptors = SmallVec::<[Descriptor<'_>; 2]>::new();
        for (descriptor, entries) in request.descriptors.iter().zip(&all_entries) {
            descriptors.push(Descriptor {
                entries,
                hits: descriptor.hits_addend.unwrap_or(1),
                is_refund: self.purpose == Purpose::Refund,
                selection: Selection::Rules,
            });
        }
        let domain = str::from_utf8(&request.domain).unwrap_or_default();
        let mut scopes = SmallVec::<[Scope; 2]>::new();
        for scope in &self.scopes {
            scopes.push(Scope {
                rules: self.rules_of(scope, &responder.rules, domain),
                is_subset: scope.is_subset,
                is_charged: scope.is_charged,
                is_withdrawn: self.purpose == Purpose::Withdrawal,
            });
        }
        decide(&Call {
            caller: Caller::Application,
            domain: &request.domain,
            descriptors: &descriptors,
            scopes: &scopes,
            // Only the rules of envoyproxy/ratelimit take a stated cost for one that is spent.
            states_cost: false,
            promises_status: self.promises_status,
            reference: responder
                .reference
                .as_ref()
                .map(|reference| &reference.mode),
        })
    }

    /// The only rules that may count a descriptor; `None` for all.
    fn rules_of(
        &self,
        scope: &NamedScope,
        table: &RuleTable,
        domain: &str,
    ) -> Option<SmallVec<[RuleIdx; 4]>> {
        let is_included = |index: &RuleIdx| {
            let rule = table.rule(*index);
            rule.is_some_and(|rule| rule.mode != Mode::Disabled && self.purpose.includes(rule))
        };
        let all = table.rules().iter().zip(0..=RuleIdx::MAX);
        let in_domain = all.filter(|(rule, _)| rule.domain == domain);
        let Some(names) = &scope.rules else {
            if self.purpose == Purpose::Decision {
                return None;
            }
            return Some(
                in_domain
                    .map(|(_, index)| index)
                    .filter(is_included)
                    .collect(),
            );
        };
        let named = names.iter().filter_map(|name| table.by_name(domain, name));
        let mut rules: SmallVec<_> = named.filter(is_included).collect();
        // An exemption counts nothing, but shows that a rule has applied in place of those named.
        if self.purpose == Purpose::Decision && table.any_aside() {
            let exemptions = in_domain.filter(|(rule, _)| rule.mode == Mode::Unlimited);
            rules.extend(exemptions.map(|(_, index)| index));
        }
        Some(rules)
    }
}
