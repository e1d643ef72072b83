//! The oracle for combinations. A seed draws a policy out of all rule options, a cluster, an nginx
//! site, and requests between operations. After each step, what the members have decided and what
//! they report must agree with one ideal limiter. See `docs/dev/oracle.md`.
//!
//! # What a seed draws
//!
//! - Policy: three to six rules, from the rule options, descriptor fields and derived attributes.
//! - Defaults: rules without a `pace` or `match`, or with `by`; IPv6 clients, some in one /64;
//!   paths in capitals, encoded, or with further segments; and callers that promise no status.
//! - Members: two or three gabiond, and perhaps nginx, the Envoy module and the layer. Requests
//!   reach gabiond through Envoy, `/json` or forward auth.
//! - Requests: up to three descriptors on one key, each with its own cost. Some clients hang up,
//!   and some upstreams never answer. Requests stay open and wait in queues across operations.
//! - nginx site: rules at the server, the location and the target of a redirect, with
//!   `X-Accel-Redirect`, `try_files`, named locations, `rewrite`, `error_page`, `gabion_limit_conn`
//!   and stock directives.
//! - Commands: resets, bans, exemptions, flags and exports.
//! - Changes: lists that change or break, reloads that add, remove, rename or change a rule, and a
//!   canary. Reloads also resize nginx's zone, and each reload of nginx happens under load.
//! - Failures: a failed link, an isolated member, a restart with or without state, a crash, a stop
//!   just after a crash, and a rollback of gabiond to the last release.
//! - Date: often the last day of a month or a week. Half of the runs start 30 minutes before
//!   midnight, and a step runs the cluster through midnight.
//!
//! `billing` draws calendars, `status`, grants and corrections, over several periods.
//! The operations test covers token buckets that refill, refunds, `stream`, paused members and
//! nginx's binary upgrade, and `module/updates.rs` covers several Envoy filters. Queues on
//! `gabion_limit_conn` and at the target of a redirect are not drawn.
//!
//! Only saved cases wait in an implied queue, check a budget with no hits, or come from a trusted
//! proxy. A scenario with rollbacks draws only the defaults that the last release can share.
//!
//! No limit refills while a request waits. A request therefore waits for quota only where
//! reservations fill a limit, or where midnight is within the queue's timeout of an hour. The
//! simulator covers quota that accrues.
//!
//! # What is checked
//!
//! - Each request is admitted, denied or queued as by the ideal limiter, and a denial has its
//!   rule's body and headers.
//! - Waiters follow the `que` clauses. If the order of two lanes is open, the ideal limiter tries
//!   every order, and the step is left out unless all orders end alike.
//! - `/usage` at every member comes to show the ideal count, limit and ban. `/explain`, `/keys`,
//!   `/bans` and the console agree too.
//! - An export has each customer's ideal count for this period and the previous period, even if the
//!   customer has left. The export is complete unless a fault explains its gap.
//! - The receiver of events gets each threshold that a key has certainly reached, and no threshold
//!   that the key cannot have reached. An event's id changes only with a reset or a reload.
//! - Each request of the load during a reload counts once, under a window and a token bucket.
//! - A member that is cut off reports a bound that covers the excess, and its console names a peer.

mod billing;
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
        !setup.rolls_back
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
