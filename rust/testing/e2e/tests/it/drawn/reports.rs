//! Compares what members say with the ideal limiter: usage, `explain`, `/keys` and the console.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::Value;

use super::call::entries;
use super::draw::CREDENTIAL;
use super::fleet::Fleet;
use super::fleet::files::{LOAD_BUCKET, LOAD_WINDOW, PROBE_LIMIT};
use super::ideal::select::{Check, check_of};
use super::ideal::{Ideal, Outcome};
use super::policy::{EDGE, Mode, Rule};
use super::run::{Finding, about};
use super::scenario::{Client, Member, Request, Standing, word};

/// What a step can have changed.
pub(super) enum Scope {
    Everything,
    Request {
        request: Request,
        limiters: BTreeSet<String>,
        /// Selects the one member whose lists of keys are read.
        turn: usize,
    },
}

impl Scope {
    fn has(&self, rule: &Rule) -> bool {
        match self {
            Scope::Everything => true,
            Scope::Request { limiters, .. } => limiters.contains(rule.limiter()),
        }
    }
    pub(super) fn of(request: &Request, outcome: &Outcome, turn: usize) -> Self {
        if !outcome.woken.is_empty() {
            return Scope::Everything;
        }
        let rules = outcome.checks.iter().map(|check| &check.rule);
        Scope::Request {
            request: request.clone(),
            limiters: rules.map(|rule| rule.limiter().to_owned()).collect(),
            turn,
        }
    }
}

pub(super) struct Reports<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) ideal: &'a Ideal,
}

/// Returns a finding unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $subject:literal, $($text:tt)*) => {
        if !$condition {
            return Err(about($subject)(format!($($text)*)));
        }
    };
}

pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// The parameters that name a counter.
pub(super) fn query(check: &Check) -> String {
    let mut query = format!("rule={}", check.rule.name);
    for (name, value) in &check.key {
        let is_zone = check.rule.domain == "limit_conn";
        query += &format!("&entry={}={value}", if is_zone { "key" } else { name });
    }
    query
}

impl Reports<'_> {
    pub(super) fn get(&self, member: Member, target: &str) -> Result<Value, Finding> {
        let page = self.fleet.nodes[&member].admin("GET", target);
        page.map_err(|error| about("admin")(format!("{member:?}: {error}")))
    }

    /// Every member is ready, and reaches exactly the peers whose links work.
    pub(super) fn check_members(&self) -> Result<(), Finding> {
        for &member in &self.ideal.members {
            self.get(member, "/readyz")?;
            let status = self.get(member, "/snapshot")?;
            for (peer, address) in self.fleet.relay.peers_of(member) {
                let is_up = is_up(&status, address);
                let is_cut = self.fleet.relay.is_cut([member, peer]);
                // A third member relays for those that have slots or exact rules.
                let mut ends = [member, peer]
                    .into_iter()
                    .map(|own| &self.fleet.nodes[&own]);
                let is_relayed = is_cut && ends.any(|node| node.log().contains("one_way_link"));
                ensure!(
                    is_up != is_cut || is_relayed,
                    "peers",
                    "{member:?} has {peer:?} as up: {is_up}"
                );
            }
        }
        Ok(())
    }

    /// The counters that a member has rules for.
    fn counters(&self, member: Member) -> Vec<(Check, &Client)> {
        let zone = match member {
            Member::Nginx => self.ideal.limit_conn(),
            _ => None,
        };
        let rules = Vec::from_iter(self.ideal.rules_at(member).chain(&zone));
        let mut all = Vec::new();
        for ((limiter, _), counter) in &self.ideal.counters {
            let rule = rules.iter().find(|rule| rule.limiter() == limiter);
            let attributes = self.ideal.attributes(&counter.client);
            let check = rule.and_then(|rule| check_of(rule, &attributes));
            all.extend(check.map(|check| (check, &counter.client)));
        }
        all
    }

    /// No rule has counted a request that it does not apply to.
    fn check_other_rules(&self, request: &Request) -> Result<(), Finding> {
        let attributes = self.ideal.attributes(&request.client);
        for rule in self.ideal.rules_at(request.at) {
            if let Some(check) = check_of(rule, &attributes) {
                self.check_usage(request.at, &check)?;
            }
        }
        Ok(())
    }

    /// Every member has every count that the step can have changed.
    pub(super) fn check_counts(&self, scope: &Scope) -> Result<(), Finding> {
        if let Scope::Request { request, .. } = scope {
            self.check_other_rules(request)?;
        }
        for &member in &self.ideal.members {
            for (check, _) in self.counters(member) {
                if !scope.has(&check.rule) {
                    continue;
                }
                self.check_usage(member, &check)?;
                self.check_strikes(member, &check)?;
            }
            self.check_queues(member)?;
            if matches!(scope, Scope::Everything) {
                self.check_networks(member)?;
            }
        }
        Ok(())
    }

    /// These pages are costly, so after a request only one member is asked for them.
    pub(super) fn check_pages(&self, scope: &Scope) -> Result<(), Finding> {
        let members = &self.ideal.members;
        for (at, &member) in members.iter().enumerate() {
            let client = match scope {
                Scope::Request { turn, .. } if turn % members.len() != at => continue,
                Scope::Request { request, .. } => Some(&request.client),
                Scope::Everything => {
                    let counters = self.ideal.counters.values();
                    counters.cycle().nth(3 * at).map(|own| &own.client)
                }
            };
            if let Some(client) = client {
                self.check_explanation(&Request::plain(member, client.clone()))?;
            }
            self.check_keys(member)?;
            self.check_console(member)?;
        }
        Ok(())
    }

    fn standing(&self, check: &Check) -> Option<Standing> {
        self.ideal.counter(check)?.standing()
    }

    fn check_usage(&self, member: Member, check: &Check) -> Result<(), Finding> {
        let query = query(check);
        let page = self.get(member, &format!("/usage?{query}"))?;
        let row = &page["usage"][0];
        let ideal = self.ideal.used(member, check);
        let is_right = row["used"]
            .as_u64()
            .is_some_and(|used| ideal.contains(used));
        ensure!(
            is_right,
            "usage",
            "{member:?} has {row} for {query}, not {ideal:?}"
        );
        let limit = check.limit;
        let is_right = row["limit"].as_u64() == limit;
        ensure!(
            is_right,
            "limit",
            "{member:?} has {row} for {query}, not {limit:?}"
        );
        let standing = self.standing(check);
        let state = standing.map(|standing| match standing {
            Standing::Ban => "banned",
            Standing::Exempt => "exempt",
        });
        // The ideal limiter does not follow the bans of a dry run.
        let may_be_banned = check.rule.is_dry_run() && check.rule.ban.is_some();
        let is_right = row["state"].as_str() == state || (may_be_banned && state.is_none());
        ensure!(
            is_right,
            "state",
            "{member:?} has {row} for {query}, not {state:?}"
        );
        Ok(())
    }

    /// The next denial may start a ban, so the earlier ones must have arrived.
    fn check_strikes(&self, member: Member, check: &Check) -> Result<(), Finding> {
        let strikes = self.ideal.counter(check).unwrap().strikes.least;
        if strikes == 0 || self.ideal.cut.is_some() {
            return Ok(());
        }
        let name = &check.rule.name;
        let page = self.get(member, &format!("/denied?rule={name}"))?;
        let mut keys = items(&page["rules"][0]["keys"]);
        // Without a counter secret, peers list a credential by its id.
        let is_credential = check.key.iter().any(|(_, value)| value == CREDENTIAL);
        let is_listed = keys.any(|key| {
            let is_by_id = key["key"]
                .as_str()
                .is_some_and(|key| key.starts_with("id=#"));
            let is_its = is_key_of(check, &key["key"]) || (is_credential && is_by_id);
            is_its && key["over_limit"].as_u64() >= Some(strikes)
        });
        ensure!(
            is_listed,
            "denials",
            "{member:?} lacks {strikes} of {check:?} in {page}"
        );
        Ok(())
    }

    fn check_networks(&self, member: Member) -> Result<(), Finding> {
        let networks = &self.ideal.networks;
        for (route, standing) in [("/bans", Standing::Ban), ("/exemptions", Standing::Exempt)] {
            let listed = &self.get(member, route)?["clients"];
            let ideal = networks.iter().filter(|own| own.standing == standing);
            let is_right = items(listed).count() == ideal.count();
            ensure!(
                is_right,
                "networks",
                "{member:?} has {listed}, not {networks:?}"
            );
        }
        Ok(())
    }

    fn check_queues(&self, member: Member) -> Result<(), Finding> {
        let mut rules = self.ideal.rules_at(member);
        if rules.all(|rule| rule.queue_size().is_none()) {
            return Ok(());
        }
        let page = self.get(member, "/rules")?;
        let queues = items(&page).filter_map(|rule| rule["queue"]["waiting"].as_u64());
        let waiting: u64 = queues.sum();
        let waiters = self.ideal.waiters.iter();
        let ideal = waiters.filter(|own| own.request.at == member).count() as u64;
        ensure!(
            waiting == ideal,
            "queue",
            "{member:?} has {waiting} waiters, not {ideal}"
        );
        Ok(())
    }

    fn check_explanation(&self, request: &Request) -> Result<(), Finding> {
        let member = request.at;
        let entries = entries(request).into_iter();
        let entries = Vec::from_iter(entries.map(|(name, value)| format!("{name}={value}")));
        let descriptor = entries.join(",").replace('%', "%25");
        let target = format!("/explain?domain={EDGE}&descriptor={descriptor}");
        let page = self.get(member, &target)?;
        let rules = items(&page["descriptors"][0]["rules"]);
        let rules = Vec::from_iter(rules.filter(|rule| rule["applies"] == true));
        let checks = self.ideal.select(request, EDGE, None);
        let said = Vec::from_iter(rules.iter().filter_map(|rule| rule["rule"].as_str()));
        let ideal = Vec::from_iter(checks.iter().map(|check| &*check.rule.name));
        ensure!(
            said == ideal,
            "explain",
            "{member:?} applies {said:?} to {target}, not {ideal:?}"
        );
        for (rule, check) in rules.iter().zip(&checks) {
            // A key that is banned or exempt is not read.
            let is_read = self.standing(check).is_none()
                && self.ideal.by_hand(request, check).is_none()
                && check.limit.is_some_and(|limit| limit > 0)
                && !(check.rule.is_dry_run() && check.rule.ban.is_some());
            let ideal = self.ideal.used(member, check);
            let is_right = !is_read || rule["used"].as_u64().is_some_and(|n| ideal.contains(n));
            ensure!(
                is_right,
                "explain",
                "{member:?} has {rule} for {target}, not {ideal:?}"
            );
        }
        if let Some(is_denied) = self.ideal.would_deny(request) {
            let is_right = is_denied == (page["answer"]["code"] == "OVER_LIMIT");
            ensure!(
                is_right,
                "explain",
                "{member:?} answers {target} with {page}"
            );
        }
        Ok(())
    }

    /// Compares a row of `/keys` or of the console with the counter that it names.
    fn check_row(&self, member: Member, rule: &Value, row: &Value) -> Result<(), Finding> {
        let counters = self.counters(member);
        let mut counters = counters.iter().map(|(check, _)| check);
        let check = counters.find(|own| *rule == *own.rule.name && is_key_of(own, &row["key"]));
        let used = row["used"].as_u64().unwrap_or(0);
        let is_by_id = row["key"].as_str().is_some_and(|key| key.contains('#'));
        let Some(check) = check else {
            let is_unmodelled = ["probe", LOAD_WINDOW, LOAD_BUCKET]
                .iter()
                .any(|own| rule == own);
            let is_right = used == 0 || is_by_id || is_unmodelled;
            ensure!(
                is_right,
                "keys",
                "{member:?} lists an unknown key of {rule}: {row}"
            );
            return Ok(());
        };
        let ideal = self.ideal.used(member, check);
        ensure!(
            ideal.contains(used),
            "keys",
            "{member:?} lists {row} of {rule}, not {ideal:?}"
        );
        Ok(())
    }

    fn check_keys(&self, member: Member) -> Result<(), Finding> {
        let page = self.get(member, "/keys")?;
        for rule in items(&page["rules"]) {
            for row in items(&rule["keys"]) {
                self.check_row(member, &rule["rule"], row)?;
            }
        }
        let bans = self.get(member, "/bans")?;
        for rule in self.ideal.rules_at(member).filter(|r| !r.is_dry_run()) {
            let counters = self.ideal.counters.iter();
            let banned = counters.filter(|((limiter, _), counter)| {
                limiter == rule.limiter() && counter.standing() == Some(Standing::Ban)
            });
            let ideal = banned.count();
            let listed = items(&bans["rules"]).filter(|own| own["rule"] == *rule.name);
            let listed = listed.flat_map(|own| items(&own["keys"])).count();
            ensure!(
                listed == ideal,
                "bans",
                "{member:?} has {bans}, not {ideal} of {}",
                rule.name
            );
        }
        if !page.to_string().contains(CREDENTIAL) {
            return Ok(());
        }
        let open = self.fleet.nodes[&member].read_without_token("/keys");
        let is_secret = !open.map_err(about("admin"))?.contains(CREDENTIAL);
        ensure!(
            is_secret,
            "credential",
            "{member:?} shows an API key without the token"
        );
        Ok(())
    }

    fn check_console(&self, member: Member) -> Result<(), Finding> {
        let page = self.get(member, "/ui/state")?;
        let state = &page[0];
        for list in ["busiest", "denied", "banned"] {
            for row in items(&state["keys"][list]) {
                self.check_row(member, &row["rule"], row)?;
            }
        }
        for rule in self.ideal.rules_at(member) {
            let is_listed = items(&page[1]).any(|row| is_row_of(rule, row));
            ensure!(
                is_listed,
                "console",
                "{member:?} has {}, not {}",
                page[1],
                rule.json()
            );
        }
        let flag = if self.ideal.flag_is_on() { "on" } else { "off" };
        let flags = &state["flags"];
        ensure!(
            flags[0]["value"] == flag,
            "console",
            "{member:?} has {flags}, not {flag}"
        );
        let findings = &state["findings"];
        let problems = format!("{} {}", findings["errors"], findings["warnings"]);
        let status = self.get(member, "/snapshot")?;
        let mut expected = Vec::new();
        if self.ideal.is_list_broken {
            expected.push("check its source".to_owned());
        }
        for (peer, address) in self.fleet.relay.peers_of(member) {
            if self.fleet.relay.is_cut([member, peer]) && !is_up(&status, address) {
                expected.push(address.to_string());
            }
        }
        let is_right = match expected.is_empty() && !self.ideal.policy.is_source_mistyped {
            true => items(&findings["errors"]).count() == 0 && !problems.contains("is stale"),
            false => expected.iter().all(|text| problems.contains(text)),
        };
        ensure!(
            is_right,
            "console",
            "{member:?} reports {problems}; expected {expected:?}"
        );
        Ok(())
    }

    /// A field of the lookups at a member, or at each of nginx's workers.
    fn lookups_by_process(&self, member: Member, field: &str) -> Result<Vec<Vec<Value>>, Finding> {
        let mut unheard = match member {
            Member::Nginx => self.fleet.nodes[&member].workers(),
            _ => Vec::new(),
        };
        let mut all = Vec::new();
        while all.is_empty() || !unheard.is_empty() {
            ensure!(
                all.len() < 200,
                "admin",
                "the workers {unheard:?} do not answer"
            );
            let status = self.get(member, "/snapshot")?;
            unheard.retain(|pid| status["pid"] != *pid);
            let lookups = items(&status["lookups"]);
            all.push(lookups.map(|own| own[field].clone()).collect());
        }
        Ok(all)
    }

    pub(super) fn list_digests(&self, member: Member) -> Result<Vec<Value>, Finding> {
        Ok(self.lookups_by_process(member, "digest")?.remove(0))
    }

    /// Every process has found the fault in its list.
    pub(super) fn check_list_is_refused(&self) -> Result<(), Finding> {
        for &member in &self.ideal.members {
            for errors in self.lookups_by_process(member, "error")? {
                let has_noticed = errors.iter().any(Value::is_string);
                ensure!(has_noticed, "list", "{member:?} reports no broken list");
            }
        }
        Ok(())
    }

    /// Every process has replaced the lookups that had these digests, by the same ones.
    pub(super) fn check_list_is_not(&self, before: &[Value]) -> Result<(), Finding> {
        let now = self.list_digests(self.ideal.members[0])?;
        ensure!(now != before, "list", "the changed list is not loaded");
        for &member in &self.ideal.members {
            let is_same = self
                .lookups_by_process(member, "digest")?
                .iter()
                .all(|own| *own == now);
            ensure!(
                is_same,
                "list",
                "{member:?} has not loaded the changed list"
            );
        }
        Ok(())
    }

    /// A member that is cut off reports a bound that covers the excess, and its console says why.
    pub(super) fn check_bound(&self, member: Member, admitted: u64) -> Result<(), Finding> {
        let page = self.get(member, "/rules?rule=probe")?;
        let bound = page[0]["over_admission"]["bound_hits"]
            .as_u64()
            .unwrap_or(0);
        let is_within = (PROBE_LIMIT..=PROBE_LIMIT + bound).contains(&admitted);
        ensure!(
            is_within,
            "bound",
            "{admitted} are admitted, and {member:?} reports {page}"
        );
        let findings = &self.get(member, "/ui/state")?[0]["findings"];
        let problems = items(&findings["errors"]).chain(items(&findings["warnings"]));
        let problems = String::from_iter(problems.map(Value::to_string));
        let names_peer = self.names_a_peer(member, &problems);
        ensure!(
            names_peer,
            "console",
            "{member:?} is cut off, and reports {findings}"
        );
        Ok(())
    }

    fn names_a_peer(&self, member: Member, text: &str) -> bool {
        let mut peers = self.fleet.relay.peers_of(member).into_iter();
        peers.any(|(_, address)| text.contains(&address.to_string()))
    }

    /// A member's usage has the hits of both sides, or names the members that it lacks.
    pub(super) fn check_probe(&self, member: Member, user: &str, hits: u64) -> Result<(), Finding> {
        let page = self.get(member, &format!("/usage?rule=probe&entry=user={user}"))?;
        let is_right = page["usage"][0]["used"] == hits
            || page["complete"] == false && self.names_a_peer(member, &page.to_string());
        ensure!(is_right, "export", "{member:?} has {page}, not {hits}");
        Ok(())
    }
}

fn is_up(status: &Value, peer: SocketAddr) -> bool {
    items(&status["gossip"]["peers"]).any(|own| {
        own["address"] == peer.to_string() && own["up"] == true && own["hears_us"] == true
    })
}

/// Whether a listed key such as `user=ann,project=p1` is a counter's.
pub(super) fn is_key_of(check: &Check, text: &Value) -> bool {
    let listed = Vec::from_iter(text.as_str().unwrap_or_default().split(','));
    let mut entries = check.rule.descriptors.iter().zip(&check.key);
    entries.all(|(entry, (name, value))| {
        let spellings = [format!("{name}={value}"), format!("key={value}")];
        entry.shared || spellings.iter().any(|own| listed.contains(&own.as_str()))
    })
}

/// Whether a row of the console's table of rules has a rule's name, number and mode.
fn is_row_of(rule: &Rule, row: &Value) -> bool {
    let limit = row[3].as_str().unwrap_or_default();
    let mut number = limit.split(|c: char| !c.is_ascii_digit()).next();
    // 9r/10d is the same as 0.9r/d.
    let in_tenths = limit.replace('.', "");
    if rule.period_days() == 10 && limit.contains("r/d") && limit.contains('.') {
        number = in_tenths.trim_start_matches('0').split('r').next();
    }
    let mode = match rule.mode() {
        Mode::Deny => "deny".into(),
        mode => word(&mode),
    };
    row[1] == *rule.name
        && row[4] == mode
        && (!rule.counts() || number == Some(&rule.number().to_string()))
}
