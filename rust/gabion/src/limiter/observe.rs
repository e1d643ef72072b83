//! Gives a program that embeds a `Limiter` its metrics and status, without the admin API's HTTP
//! service. Each thread counts its requests separately, so a reader first flushes those counts.

use gabion_admin::instance::{Instance, RuleState, Summary};
use gabion_admin::metrics::Format;
use gabion_observe::events::Events;
use gabion_rule::{ClusterTime, RuleTable};

use super::Limiter;
use super::policy::Policy;
use crate::runtime::{Adapter as _, View, rule_state};

impl Limiter {
    /// The metrics that nginx and gabiond also export, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.0.flush();
        let scrape = self.0.scrape(&View::of(&*self.0));
        scrape.render(Format::Prometheus)
    }

    /// The policy that was active at the first call. It is kept for the life of the limiter.
    fn lent(&self) -> &Policy {
        self.0.lent.get_or_init(|| self.0.runtime.engine().policy())
    }
}

/// This trait returns references to the rules, which a reload would free. So the limiter keeps the
/// policy that was active at the trait's first use, and goes on describing that one.
#[doc(hidden)]
impl Instance for Limiter {
    fn rules(&self) -> &RuleTable {
        &self.lent().ruleset.rules
    }

    fn rule_state(&self, index: usize) -> RuleState<'_> {
        let gossip = self.0.runtime.gossip().map(|driver| driver.snapshot());
        rule_state(self.lent(), gossip.as_deref(), index)
    }

    fn events(&self) -> Option<&Events> {
        Some(self.0.runtime.events())
    }

    fn now(&self) -> ClusterTime {
        self.0.runtime.engine().clock.now()
    }

    fn summary(&self) -> Summary {
        self.0.flush();
        View::of(&*self.0).summary()
    }
}
