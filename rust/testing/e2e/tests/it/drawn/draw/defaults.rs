//! Draws what the defaults must get right: rules without a `pace`, short forms, IPv6 clients and
//! spellings of paths.
//!
//! These vary a scenario that is otherwise complete, and have dice of their own. They are common
//! enough to meet the other features by chance, so the suite does not seek out their pairs.

use super::Dice;
use crate::drawn::policy::{Policy, Rule};
use crate::drawn::scenario::{Client, Port, Request, Spelling};
use crate::operations::plan::Random;

/// The names in a policy file that only this module draws.
pub(in crate::drawn) const VARIATIONS: [&str; 2] = ["by", "normalize"];

const SPELLINGS: [Spelling; 4] = [
    Spelling::Capitals,
    Spelling::Encoded,
    Spelling::Slashes,
    Spelling::Detour,
];

pub(super) struct Defaults {
    dice: Dice,
    /// Whether a member may run the last release, which knows no `normalize`, cuts no key by
    /// default, tests an address only after cutting it, and reads paths differently.
    rolls_back: bool,
}

impl Defaults {
    pub(super) fn new(seed: u64, rolls_back: bool) -> Self {
        let dice = Dice(Random(!seed));
        Defaults { dice, rolls_back }
    }

    /// A chance for something that the last release would get wrong.
    fn new_one_in(&mut self, count: u64) -> bool {
        self.dice.one_in(count) && !self.rolls_back
    }

    pub(super) fn vary_policy(&mut self, policy: &mut Policy) {
        policy.is_terse = self.dice.one_in(2);
        policy.omits_ipv6_prefix = self.new_one_in(2);
        policy.lowers_projects = self.new_one_in(3);
        for rule in &mut policy.rules {
            self.vary_rule(rule);
        }
    }

    pub(super) fn vary_rule(&mut self, rule: &mut Rule) {
        // The generator's limits are small, so nearly all would be exact otherwise.
        if rule.is_exact_by_default() && self.dice.one_in(2) {
            rule.pace = Some("fast".into());
        }
        for alternative in rule.only_if.iter_mut().chain(&mut rule.except_if) {
            if let Some(network) = alternative.get_mut("client")
                && self.new_one_in(2)
            {
                // Each has only some of the addresses that can share a key.
                let parts = ["192.0.2.2/31", "2001:db8:1::4/127"];
                *network = self.dice.pick(&parts).into();
            }
        }
    }

    pub(super) fn vary_client(&mut self, client: &mut Client) {
        if client.address.contains(':') {
            let same = &*client.address;
            let addresses = [same, same, "2001:db8:1::6", "2001:db8:2::5", "fd00::5"];
            client.address = self.dice.pick(&addresses).into();
        }
        if self.new_one_in(4) {
            client.spelling = self.dice.any(&SPELLINGS);
        }
        if self.new_one_in(8) {
            client.folder = client.folder.replace("/p1", "/P1");
        }
    }

    pub(super) fn vary_request(&mut self, request: &mut Request) {
        request.promises_status = request.port == Some(Port::Json) && self.new_one_in(2);
    }
}
