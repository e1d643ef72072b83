//! Compares exports of usage with the ideal limiter, for this period and the one before.

use serde_json::Value;

use super::draw::CREDENTIAL;
use super::ideal::counter::Span;
use super::ideal::periods::first_day;
use super::ideal::select::Check;
use super::reports::{Reports, items};
use super::run::{Finding, about};
use super::scenario::{Client, Member};

impl Reports<'_> {
    /// The counter of each user who has ever been in the list.
    fn billed(&self, member: Member, rule: &str) -> Vec<(&str, Check)> {
        let users = self.ideal.billed.iter().map(|user| {
            let client = Client {
                user: Some(user.clone()),
                address: "192.0.2.1".into(),
                ..Client::default()
            };
            (&**user, self.ideal.target(member, rule, &client).unwrap())
        });
        users.collect()
    }

    /// Whether the rule of a page has counted more keys than the page shows in use.
    fn has_unlisted_usage(&self, page: &Value) -> bool {
        let mut rules = self.ideal.policy.rules.iter();
        let rule = rules.find(|rule| page["usage"][0]["rule"] == *rule.name);
        let counters = self.ideal.counters.keys();
        let counters = counters.filter(|(name, _)| rule.is_some_and(|own| own.limiter() == name));
        counters.count() > items(&page["usage"]).filter(|row| row["used"] != 0).count()
    }

    /// Whether the state of the cluster explains a gap.
    fn may_lack(&self, page: &Value, gap: &Value) -> bool {
        match gap["reason"].as_str().unwrap_or_default() {
            "reset" => self.ideal.has_reset_a_rule,
            "crash" => self.ideal.has_crashed || !self.ideal.is_whole(),
            // A run starts within a period, so only a state file vouches for the previous one.
            "no_state" | "rule_changed" => {
                let mut rows = items(&page["usage"]);
                rows.all(|row| {
                    row["reset_s"].is_null() && page["counted_since"].is_string()
                        || row["used"] == 0
                })
            }
            "lookup_missing" => self.ideal.staleness.may_have_missed,
            "unlisted_keys" => self.has_unlisted_usage(page),
            "former_keys" => self.ideal.departures.contains_key(CREDENTIAL),
            _ => !self.ideal.is_whole(),
        }
    }

    /// A page has a right row for everyone who has been a customer since `day`.
    fn check_page(
        &self,
        member: Member,
        query: &str,
        day: u64,
        expected: impl Iterator<Item = (impl AsRef<str>, Check, Span)>,
    ) -> Result<(), Finding> {
        let page = self.get(member, &format!("/usage?lookup=plan&{query}"))?;
        let wrong = |why: String| about("export")(format!("{member:?} exports {page}, {why}"));
        let gaps = Vec::from_iter(items(&page["missing"]));
        let is_explained = gaps.iter().all(|gap| self.may_lack(&page, gap));
        if !is_explained || page["complete"] != gaps.is_empty() {
            return Err(wrong(format!("which should be complete for {query}")));
        }
        let lacks_names = gaps.iter().any(|gap| gap["reason"] == "former_keys");
        for (user, check, ideal) in expected {
            let user = user.as_ref();
            let is_right = match items(&page["usage"]).find(|row| row["key"] == user) {
                Some(row) => row["used"].as_u64().is_some_and(|own| ideal.contains(own)),
                None if ideal.contains(0) && self.ideal.may_exclude(&check.rule, user) => true,
                None if self.ideal.customers.contains_key(user) => false,
                None if lacks_names && user == CREDENTIAL => true,
                None => ideal.contains(0) || !self.ideal.has_left_since(user, &check.rule, day),
            };
            if !is_right {
                return Err(wrong(format!("not {ideal:?} for {user} and {query}")));
            }
        }
        Ok(())
    }

    /// A page says that a stale list has cost it hits.
    fn check_lapse(&self, member: Member, query: &str) -> Result<(), Finding> {
        let page = self.get(member, &format!("/usage?lookup=plan&{query}"))?;
        if items(&page["missing"]).any(|gap| gap["reason"] == "lookup_missing") {
            return Ok(());
        }
        let text = format!("{member:?} exports {page}, although a stale list has missed a key");
        Err(about("export")(text))
    }

    pub(super) fn check_export(&self, member: Member, name: &str) -> Result<(), Finding> {
        let ideal = self.ideal;
        let billed = self.billed(member, name);
        let rule = &billed[0].1.rule;
        let start = first_day(rule, ideal.today);
        let current = billed.iter();
        let current = current.map(|(user, check)| (user, check.clone(), ideal.used(member, check)));
        let query = format!("rule={name}");
        self.check_page(member, &query, start.unwrap_or(ideal.today), current)?;
        let Some(start) = start else {
            return Ok(());
        };
        let previous = billed.iter();
        let previous =
            previous.map(|(user, check)| (user, check.clone(), ideal.used_before(check)));
        let since = first_day(rule, start - 1).unwrap();
        let query = query + "&period=previous";
        if ideal.is_whole() && ideal.staleness.has_lapse(rule, since..start) {
            self.check_lapse(member, &query)?;
        }
        self.check_page(member, &query, since, previous)
    }
}
