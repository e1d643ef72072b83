//! Presents a member to the library's metrics, status and admin API.

use std::ops::Deref;
use std::sync::Arc;

use gabion::driver::DriverSnapshot;
use gabion::instance::{Instance, RuleState, Summary};
use gabion::rule::{OverrideUnit, RuleTable};
use gabion::sampling::Samples;
use gabion::table::RawMem;
use serde_json::{json, Value};

use crate::member::Member;
use crate::net;
use crate::policy::Policy;

/// A member with the configuration and gossip state of one moment.
pub(crate) struct View<R> {
    pub(crate) member: R,
    pub(crate) policy: Arc<Policy>,
    gossip: Option<Arc<DriverSnapshot>>,
}

impl<R: Deref<Target = Member>> View<R> {
    pub(crate) fn of(member: R) -> Self {
        Self {
            policy: member.engine().policy(),
            gossip: member.gossip(),
            member,
        }
    }
}

impl<R: Deref<Target = Member>> Instance for View<R> {
    type Mem = RawMem;

    fn rules(&self) -> &RuleTable {
        self.policy.rules()
    }

    fn rule_state(&self, index: usize) -> RuleState<'_, RawMem> {
        let table = self.policy.counters().map(Arc::as_ref);
        let gossip = self.gossip.as_ref().zip(self.rules().digests().get(index));
        RuleState {
            table: table.zip(index.try_into().ok()),
            generation: self.policy.era(index),
            counts: self.policy.counts(index),
            bound: gossip.and_then(|(gossip, digest)| gossip.bound(index, digest.0).copied()),
        }
    }

    fn overrides(&self) -> &[OverrideUnit] {
        match self.policy.overrides {
            true => &OverrideUnit::ALL,
            false => &[],
        }
    }

    fn now_ns(&self) -> u64 {
        self.member.engine().now_ns()
    }

    fn summary(&self) -> Summary {
        let member = &self.member;
        Summary {
            state: member.state(),
            uptime: member.uptime(),
            reloads: member.reloads(),
            notices: member.notices().to_vec(),
            tally: Arc::clone(member.engine().tally()),
            flags: member.flags(),
            tables: Vec::from_iter(self.policy.counters().map(|table| (None, table.stats()))),
            state_file: member.state_status(),
            gossip: self.gossip.as_ref().map(|g| g.json(usize::MAX)).into(),
        }
    }

    fn samples(&self) -> Option<&Samples> {
        Some(self.member.observer().samples())
    }
}

/// Everything `/snapshot` says.
pub fn of(member: &Member) -> Value {
    let view = View::of(member);
    let snapshot = gabion::status::snapshot(&view, own_fields(member));
    json!(snapshot)
}

pub(crate) fn own_fields(member: &Member) -> Value {
    json!({
        "addresses": member.addresses(),
        "ports": member.ports().iter().map(port_json).collect::<Value>(),
        "memory": member.memory(),
    })
}

fn port_json((name, view): &(&'static str, net::View)) -> (String, Value) {
    let mut port = Value::from_iter(view.events().counts());
    port["open"] = json!(view.open());
    port["open_most"] = json!(view.most());
    port["tls"] = view.tls().map_or(Value::Null, |source| {
        json!({
            "expires_unix_s": source.expires_unix_s(),
            "reloads": source.reloads(),
            "refusals": source.refusals(),
        })
    });
    ((*name).to_owned(), port)
}
