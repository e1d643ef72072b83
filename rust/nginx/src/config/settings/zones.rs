//! The directives that declare zones and rules, and which of them are `local`.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::Place;

use super::values::size_of;
use super::{Settings, ZoneWords};
use crate::config::cost::Costs;
use crate::config::error::ConfError;
use crate::config::words::rule_words;
use crate::limits::{RULES_MAX, ZONE_BYTES_MAX, ZONE_BYTES_MIN, ZONES_MAX};

/// How rules are replicated, by name.
#[derive(Debug, Default)]
pub(crate) struct Sharing {
    /// The zones and the rules that were declared `local`.
    pub(crate) local_zones: BTreeSet<String>,
    pub(crate) local_rules: BTreeSet<String>,
    /// For each token bucket, the smallest depth (the burst plus one) that any location gives it.
    /// Replication must be precise enough for that depth.
    pub(crate) least_bursts: BTreeMap<String, u32>,
    /// The depths, or the numbers of connections, that locations give the rule of a
    /// `gabion_limit_req_zone` or `gabion_limit_conn_zone`.
    pub(crate) location_limits: BTreeMap<String, BTreeSet<u32>>,
    /// How many of the zones come from `gabion_limit_req_zone` or `gabion_limit_conn_zone`. They
    /// follow the others, and have one rule each.
    pub(crate) derived: usize,
}

impl Settings {
    /// Applies `gabion_limit_zone`.
    pub(super) fn zone(&mut self, args: &[&str]) -> Result<(), ConfError> {
        let directive = "gabion_limit_zone";
        let bad = |why: String| Err(ConfError::new(directive, args.join(" "), why));
        let text = match args {
            [text] | [text, "local"] | ["local", text] => text,
            _ => "",
        };
        let words = text.strip_prefix("zone=").and_then(|t| t.rsplit_once(':'));
        let Some((name, size)) = words.filter(|(name, _)| !name.is_empty()) else {
            return bad("write zone=NAME:SIZE [local], such as zone=api:64m".into());
        };
        let bytes = size_of(directive, size, ZONE_BYTES_MIN..=ZONE_BYTES_MAX)?;
        if self.zones.iter().any(|zone| zone.name == name) {
            return bad(format!(
                "the zone \"{name}\" exists already; rename one of them"
            ));
        }
        if self.zones.len() >= ZONES_MAX {
            return bad(format!(
                "more than {ZONES_MAX} zones; put rules together in one"
            ));
        }
        let name = name.to_owned();
        // The only other word that the match above accepts is `local`.
        if args.len() > 1 {
            self.sharing.local_zones.insert(name.clone());
        }
        // The derived zones stay last, since the first zone is the default for rules.
        let at = self.zones.len() - self.sharing.derived;
        self.zones.insert(at, ZoneWords { name, bytes });
        Ok(())
    }

    /// Applies `gabion_limit_rule`. The words that only nginx has are taken out here, and
    /// [`rule_words`] parses the rest.
    pub(super) fn rule(&mut self, args: &[&str], place: Place) -> Result<(), ConfError> {
        let mut others = Vec::new();
        let mut costs = Costs::default();
        let mut is_local = false;
        for (at, &word) in args.iter().enumerate() {
            // The first word is the name, which may be "local".
            if at == 0 {
                others.push(word);
            } else if word == "local" {
                is_local = true;
            } else if !costs.take(word)? {
                others.push(word);
            }
        }
        let mut words = rule_words(&others, place.clone())?;
        // `reserve=N` implies the policy's `reserve: true`, so the rule is parsed again with that
        // word. A `bare` directive sets no limit, and may only add to a rule of the rules file, so
        // it is left as it is.
        if costs.estimate.is_some() && !words.bare {
            others.push("reserve=true");
            words = rule_words(&others, place)?;
        }
        if self.rules.len() >= RULES_MAX {
            let why = format!("more than {RULES_MAX} rules");
            return Err(ConfError::new("gabion_limit_rule", &words.config.name, why));
        }
        // Gives `reserve=0` without `cost=` a cost of 1.
        costs.complete();
        if costs != Costs::default() {
            self.costs.insert(words.config.name.clone(), costs);
        }
        if is_local {
            self.sharing.local_rules.insert(words.config.name.clone());
        }
        self.rules.push(words);
        Ok(())
    }

    /// Refuses rules for which there is no `gabion_limit_zone`.
    pub(crate) fn check_zones(&self) -> Result<(), ConfError> {
        // Each derived zone has brought its own rule. Any further rule needs another zone.
        let derived = self.sharing.derived;
        if self.zones.len() == derived && self.rules.len() + self.file_rules.len() > derived {
            let why = "there are rules and no zone that holds their counters; write \
                       gabion_limit_zone zone=gabion:16m";
            return Err(ConfError::new("gabion_limit_zone", "", why));
        }
        Ok(())
    }

    /// Whether a rule counts on this instance alone, because it or its zone is `local`.
    pub(crate) fn is_local(&self, rule: &str, zone: usize) -> bool {
        let zone = self.zones.get(zone);
        self.sharing.local_rules.contains(rule)
            || zone.is_some_and(|zone| self.sharing.local_zones.contains(&zone.name))
    }
}
