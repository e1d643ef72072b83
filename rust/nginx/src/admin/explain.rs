//! The admin API's `explain`: shows how a described request would be decided, without charging it.

use std::convert::Infallible;

use gabion_admin::instance::Instance as _;
use gabion_admin::preview::{Answer, Previewed, Skip};
use gabion_admin::{api as admin, preview as explain};
use gabion_admit::headers::{Families, full_headers};
use gabion_pipeline::bans::Ban;
use gabion_pipeline::clients::{Client, counts_by_address};
use gabion_pipeline::{Batch, Check, Descriptor, Entry, Location, Rules, Store, Summary};
use gabion_rule::{
    ClusterTime, Context, FlagIdx, FlagStates, KeyHasher, RuleIdx, RuleTable, Scan, Share,
};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::{RawMem, Table};
use serde_json::Value;

use crate::admin::report::{Member, View};

/// Gives the pipeline the rules and zones, for descriptors in place of a request.
struct Preview<'a> {
    /// The configuration and its zones.
    view: &'a View<'a>,
    hasher: &'a KeyHasher,
    descriptors: &'a [admin::Descriptor],
}

impl Preview<'_> {
    /// A descriptor with its values as a rule counts them. For example, the operator types an IP
    /// address where the rule counts the 4 bytes of `$binary_remote_addr`.
    fn decoded(&self, given: &admin::Descriptor, rule: RuleIdx) -> admin::Descriptor {
        let entries = given.iter();
        entries
            .map(|(k, v)| (k.clone(), self.view.decode(rule.into(), k, v)))
            .collect()
    }
}

impl Rules for Preview<'_> {
    fn table(&self) -> &RuleTable {
        &self.view.catalog.table
    }

    fn hasher(&self) -> &KeyHasher {
        self.hasher
    }

    /// The rule's reset generation. It is hashed into every key.
    fn generation(&self, rule: RuleIdx) -> u32 {
        let rule = &self.view.catalog.rules[usize::from(rule)];
        self.view
            .zone_of(rule)
            .map_or(0, |z| z.reset_generation(rule.index.into()))
    }

    /// The share of keys for which an operator has turned a flag on, or `None` for its default.
    fn flag(&self, flag: FlagIdx) -> Option<Share> {
        let at = self.view.catalog.flags.get(usize::from(flag))?;
        let zone = self.view.zones.get(at.zone)?.as_ref()?;
        zone.control_state(at.index.into(), at.flag_index, at.name)
            .share()
    }

    fn locate(&self, rule: RuleIdx) -> Location {
        self.view.catalog.locate(rule)
    }
}

impl Store for Preview<'_> {
    type Mem = RawMem;

    fn counters(&self, zone: u16) -> Option<&Table<RawMem>> {
        Some(&self.view.zones.get(usize::from(zone))?.as_ref()?.table)
    }

    /// The concurrency slots in use.
    fn slots(&self) -> Option<&dyn Slots> {
        Some(&**self.view.settings.exact.slots.get()?)
    }

    fn is_shared(&self, check: &Check) -> bool {
        let bound = &self.view.catalog.rules[usize::from(check.rule)];
        !self.view.settings.is_local(&bound.rule.name, bound.zone)
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(self, check)
    }

    /// The client, if any descriptor has an address in a banned or exempt network.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        let descriptors = self.descriptors.iter().map(borrowed);
        Client::among(self.table(), descriptors, keys, now_ms)
    }

    /// Whether the check's key has an address. If the client is only presumed from some entry, and
    /// so may be forged, its exemption lifts only such checks.
    fn counts_by_address(&self, check: &Check) -> bool {
        let entries = self.descriptors.get(check.descriptor).map(borrowed);
        entries.is_some_and(|entries| {
            counts_by_address(Descriptor(&entries), self.table(), check.rule)
        })
    }
}

fn borrowed(entries: &admin::Descriptor) -> Vec<Entry<'_>> {
    Vec::from_iter(entries.iter().map(|(key, value)| (&**key, &**value)))
}

/// Explains a request with these descriptors and a cost of `hits`, as the admin API's JSON.
pub(crate) fn explain(
    member: &Member<'_>,
    domain: &[u8],
    descriptors: &[admin::Descriptor],
    hits: u32,
) -> Value {
    // A configuration without rules has no hasher. Nothing is hashed then, so any key serves.
    let without_rules = KeyHasher::new([0; 16]);
    let request = Request {
        zones: Preview {
            view: member.view,
            hasher: member.hasher.unwrap_or(&without_rules),
            descriptors,
        },
        domain,
        hits,
        now: member.now(),
    };
    // For each rule, how far the cluster may at present exceed its limit.
    let bound = |rule, _: &_| gabion_admin::status::bound(member, rule);
    explain::explain(&request, domain, descriptors.iter().map(borrowed), &bound)
}

/// The request to explain.
struct Request<'a> {
    zones: Preview<'a>,
    domain: &'a [u8],
    hits: u32,
    now: ClusterTime,
}

impl Previewed for Request<'_> {
    fn rules(&self) -> &RuleTable {
        self.zones.table()
    }

    fn select(&self, batch: &mut Batch, skip: Skip<'_>) {
        let preview = &self.zones;
        let rules = self.rules();
        let domain = self.domain;
        let flag = |flag| preview.flag(flag);
        let generation = |rule| preview.generation(rule);
        let context = Context {
            hasher: preview.hasher,
            generation: &generation,
            flags: &FlagStates::new(&flag),
        };
        batch.select(preview, skip, |selector| {
            // A decision skips rules by an index. An explanation needs every rule's reason.
            selector.scan = Scan::All;
            selector.cost.hits = self.hits.into();
            for (at, given) in preview.descriptors.iter().enumerate() {
                selector.cost.descriptor = at;
                // Values are decoded for each rule, since rules can bind one key to different
                // variables.
                let is_on = |rule| {
                    let decoded = preview.decoded(given, rule);
                    let entries = borrowed(&decoded);
                    let applies = rules.ask_entries(rule, Descriptor(&entries).entries(), &context);
                    applies.is_ok()
                };
                // An unlimited rule exempts the descriptor only while it applies, which `is_on`
                // tells.
                rules.for_each_match_if(domain, &borrowed(given), is_on, |rule| {
                    let decoded = preview.decoded(given, rule);
                    selector.rule_by_entries(rule, Descriptor(&borrowed(&decoded)).entries());
                });
                // Rules with `match: request` read the descriptor as request attributes. They share
                // their templates, so decoding for the first rule serves all.
                if let Some(rule) = rules.request_rules(domain).first() {
                    Descriptor(&borrowed(&preview.decoded(given, *rule)))
                        .with_attributes(rules, |values| selector.domain(domain, values, &[]));
                }
            }
        });
    }

    fn preview<'b>(&self, batch: &'b mut Batch) -> Summary<'b> {
        batch.preview(&self.zones, self.now)
    }

    /// The verdict, and the rate-limit headers of every family, since no location selects some.
    fn answer(&self, summary: &Summary<'_>) -> Answer {
        let mut headers = Vec::new();
        if let Some(finding) = summary.enforced {
            let text = &self.zones.view.catalog.rules[usize::from(finding.check.rule)].text;
            let Ok(()) = full_headers(
                Families::ALL,
                text,
                &finding.shown(),
                finding.limit(),
                &mut |name, value| {
                    headers.push((name.as_bytes().to_vec(), value.to_vec()));
                    Ok::<_, Infallible>(())
                },
            );
        }
        Answer {
            is_denied: summary.denied,
            headers,
        }
    }

    fn why_unselected(&self, _: usize) -> &'static str {
        "no match"
    }
}
