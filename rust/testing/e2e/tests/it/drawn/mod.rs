//! The oracle for combinations. A seed draws a policy out of all rule options, a cluster, an nginx
//! site, and requests between operations. After each step, what the members have decided and what
//! they report must agree with one ideal limiter. See `docs/dev/oracle.md`.

mod call;
mod completeness;
mod coverage;
mod draw;
mod events;
mod exports;
mod fleet;
mod ideal;
mod known;
mod policy;
mod reports;
mod run;
mod scenario;
mod shrink;
mod suite;

use gabion_testkit::wait::PATIENCE;

use coverage::Coverage;
use known::Known;

/// A seed with every kind of member, with waiters and `notify`, and without a rollback.
const SAMPLE: u64 = 95;

#[test]
fn a_drawn_cluster_agrees_with_one_ideal_limiter() {
    fleet::layer::serve_if_asked();
    let scenario = draw::scenario(SAMPLE, &Known::all());
    if let Err(finding) = run::run(&scenario, PATIENCE) {
        let report = suite::describe(&scenario, &finding);
        panic!(
            "{}\n{report}\nTo shrink it: ./tools/oracle {SAMPLE}",
            finding.logs
        );
    }
    println!("{}", Coverage::of(&scenario));
}
