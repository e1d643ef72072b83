//! The list of scenarios. Each is independent of the others, ends within [`SCENARIO_S_MAX`], and
//! checks accuracy, wrong denials, crashes and memory.

mod cuts;
mod floods;
mod hostile;
mod life;
mod links;
mod many;
mod mixed;
mod oracle;
mod rotation;
mod shares;
mod small;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::LabError;
use crate::checks::Checks;
use crate::lab::Programs;
use crate::limits::SCENARIO_S_MAX;

type Work<'a> = Pin<Box<dyn Future<Output = Result<(), LabError>> + 'a>>;

/// One scenario.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// What happens in it.
    pub what: &'static str,
    work: for<'a> fn(&'a Programs, &'a mut Checks) -> Work<'a>,
}

macro_rules! scenario {
    ($name:literal, $work:path, $what:literal) => {
        Scenario {
            name: $name,
            what: $what,
            work: |programs, checks| Box::pin($work(programs, checks)),
        }
    };
}

/// All scenarios, in the order in which they run.
pub const ALL: &[Scenario] = &[
    scenario!(
        "partition",
        cuts::partition,
        "the cluster splits in two, then heals"
    ),
    scenario!(
        "mixed",
        mixed::two_adapters_one_limit,
        "two gabiond and two nginx share one limit and its keys"
    ),
    scenario!(
        "rotation",
        rotation::keys_change_under_load,
        "members change their gossip keys one after the other, while requests come"
    ),
    scenario!(
        "one-way",
        cuts::one_way,
        "a link works in one direction only; a third member relays the updates"
    ),
    scenario!(
        "long-partition",
        cuts::partition_longer_than_a_window,
        "a partition outlasts a window"
    ),
    scenario!(
        "restart",
        life::gabiond_killed_and_started_again,
        "killed, and started again under its name"
    ),
    scenario!(
        "restart-nginx",
        life::nginx_killed_and_started_again,
        "an nginx is killed with its workers, and started again"
    ),
    scenario!(
        "rolling",
        life::rolling_restart_under_load,
        "one after the other is stopped and started while requests come"
    ),
    scenario!("clock", life::one_clock_is_off, "one clock is 30 s ahead"),
    scenario!(
        "lossy",
        links::lossy,
        "30 % loss, 50 ms jitter, duplicates, late frames"
    ),
    scenario!(
        "strict",
        shares::strict,
        "30 % loss, a cut, a crash: a strict rule is never over its limit"
    ),
    scenario!(
        "garbage",
        floods::garbage_at_the_gossip_port,
        "50,000 datagrams of garbage per second at one gossip port"
    ),
    scenario!(
        "garbage-nginx",
        floods::garbage_at_nginx,
        "the same at the gossip port of an nginx"
    ),
    scenario!(
        "key-flood",
        floods::unique_keys_beside_a_hot_one,
        "a flood of keys seen once, while one key is exhausted"
    ),
    scenario!(
        "hostile",
        hostile::forged_and_replayed,
        "frames replayed, cut, flipped, unsigned, of a wrong key"
    ),
    scenario!(
        "twins",
        small::duplicate_node_id,
        "two members with one node id"
    ),
    scenario!(
        "strange-rule",
        small::unknown_rule,
        "one member lacks a rule of the others"
    ),
    scenario!(
        "other-cluster",
        small::an_address_of_another_cluster,
        "an address is reused by another cluster, then by a newcomer"
    ),
    scenario!(
        "late-peers",
        small::no_peers_at_start,
        "no peers at the start"
    ),
    scenario!(
        "per-minute",
        small::per_minute_limit,
        "450 per minute, 3 members, 10 and 20 requests per second"
    ),
    scenario!(
        "tiny-limit",
        small::a_limit_of_five,
        "10 members, a limit of 5"
    ),
    scenario!(
        "socket-errors",
        small::sending_fails,
        "each send of a member fails for a while"
    ),
    scenario!(
        "many-keys",
        many::twenty_thousand_keys,
        "20,000 new keys reach everyone, then it is quiet"
    ),
    scenario!(
        "heal-many",
        many::heal_100_000_rows,
        "a cut heals with 100,000 live rows"
    ),
    scenario!(
        "oracle-steady",
        oracle::steady,
        "compared with one limiter: every algorithm, moving clients, simultaneous requests"
    ),
    scenario!(
        "oracle-forwarding",
        oracle::forwarding,
        "compared with one limiter: forwarding over 40 ms links"
    ),
    scenario!(
        "oracle-rollout",
        oracle::rollout,
        "compared with one limiter: a rolling restart that waits for readiness"
    ),
    scenario!(
        "oracle-policy",
        oracle::policy,
        "compared with one limiter: a reload that tightens every rule"
    ),
    scenario!(
        "oracle-clock",
        oracle::clock,
        "compared with one limiter: a newcomer one hour ahead"
    ),
    scenario!(
        "oracle-secret",
        oracle::secret,
        "compared with one limiter: different key secrets"
    ),
];

/// Runs one scenario to its end or its deadline. On error, `checks` has the results so far.
pub async fn run(
    scenario: &Scenario,
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    let most = Duration::from_secs(SCENARIO_S_MAX);
    let work = (scenario.work)(programs, checks);
    tokio::time::timeout(most, work).await.unwrap_or_else(|_| {
        Err(LabError::Late {
            what: format!("the scenario {}", scenario.name),
            seconds: SCENARIO_S_MAX,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_distinct() {
        let mut names = BTreeSet::new();
        for scenario in ALL {
            assert!(names.insert(scenario.name), "{} twice", scenario.name);
        }
    }
}
