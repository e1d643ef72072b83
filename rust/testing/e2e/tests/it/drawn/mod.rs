//! The oracle for combinations. A seed draws a policy out of all rule options, a cluster, an nginx
//! site, and requests between operations. After each step, what the members have decided and what
//! they report must agree with one ideal limiter. See `docs/dev/oracle.md`.

mod call;
mod completeness;
mod coverage;
mod draw;
mod events;
mod exports;
mod fixed;
mod fleet;
mod ideal;
mod policy;
mod reports;
mod run;
mod scenario;
mod shrink;
mod suite;

use gabion_testkit::wait::PATIENCE;

use coverage::Coverage;
use scenario::Member;

/// The first seed without a rollback that has every kind of member, a queue, `notify` and a price.
fn sample() -> u64 {
    let is_rich = |seed: &u64| {
        let setup = draw::scenario(*seed).setup;
        let rules = &setup.policy.rules;
        let kinds = [Member::Nginx, Member::Module, Member::Layer];
        setup.earlier.is_none()
            && kinds.iter().all(|kind| setup.members.contains(kind))
            && rules.iter().any(|rule| rule.has_queue())
            && rules.iter().any(|rule| !rule.notify.is_empty())
            && rules.iter().any(|rule| rule.cost.is_some())
    };
    (1..1_000).find(is_rich).unwrap()
}

#[test]
fn a_drawn_cluster_agrees_with_one_ideal_limiter() {
    fleet::layer::serve_if_asked();
    let seed = sample();
    let scenario = draw::scenario(seed);
    if let Err(finding) = run::run(&scenario, PATIENCE) {
        let report = suite::describe(&scenario, &finding);
        panic!(
            "{}\n{report}\nTo shrink it: ./tools/oracle {seed}",
            finding.logs
        );
    }
    println!("{}", Coverage::of(&scenario));
}
