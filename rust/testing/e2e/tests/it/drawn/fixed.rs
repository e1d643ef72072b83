//! One test for each file in `cases/fixed`: the scenarios of faults that were fixed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use gabion_testkit::source_root;
use gabion_testkit::wait::PATIENCE;

use super::run::run;
use super::suite::{describe, read};

const FOLDER: &str = "rust/testing/e2e/tests/it/drawn/cases/fixed";

fn file(test: &str) -> PathBuf {
    let name = test.replace('_', "-") + ".txt";
    source_root().join(FOLDER).join(name)
}

fn check(test: &str) {
    let scenario = read(&file(test));
    if let Err(finding) = run(&scenario, PATIENCE) {
        panic!("{}\n{}", finding.logs, describe(&scenario, &finding));
    }
}

macro_rules! cases {
    ($($(#[$attribute:meta])* $test:ident,)*) => {
        const TESTS: &[&str] = &[$(stringify!($test)),*];
        $(
            #[test]
            $(#[$attribute])*
            fn $test() {
                check(stringify!($test));
            }
        )*
    };
}

cases! {
    admin_is_limited,
    banned_client_overdraws_dry_run,
    batch_overlooks_peer_slots,
    block_list_denies_health_checks,
    boolean_flag_is_refused,
    bucket_rescales_usage,
    budget_never_runs_out,
    charge_lets_parallel_guesses_in,
    columns_are_mixed,
    copied_zone_loses_hits,
    credential_is_shown,
    delay_paces_gabiond,
    delayed_waiter_keeps_replacement,
    dry_run_counts_suspended_plan,
    dry_run_queue_seats_part_of_batch,
    error_page_counts_as_get,
    exact_bucket_keeps_hits_and_reservations,
    exempt_key_takes_slot_when_parked,
    exempt_waiter_takes_slot,
    exemption_during_recall,
    export_hides_gap,
    export_omits_customers,
    failed_link_strands_slot,
    large_quota_freezes_list,
    last_period_is_gone,
    late_charge_checks_batch_in_parts,
    late_cost_changes_plan,
    limit_conn_skips_overdraft,
    list_misses_address,
    module_ignores_hits,
    new_member_lacks_list,
    nginx_drops_unused_flag,
    nginx_reads_cost_late,
    nginx_waiter_misses_reload,
    noisy_tenant_fills_queue,
    numeric_user_is_unlimited,
    price_through_envoy_lacks_usage,
    quota_waiter_misses_reload,
    redirect_regains_replaced_rule,
    rejected_calls_use_quota,
    reload_charges_wrong_plan,
    reload_drops_list,
    reload_forgets_connections,
    replaced_zone_misses_flag,
    replaced_zone_misses_reset,
    #[ignore = "needs the last release: ./tools/oracle --cases"]
    rollback_strands_slots,
    spelling_or_address_escapes_rule,
    stale_list_is_forgotten,
    stop_after_crash_loses_lease,
    turns_ignore_cost,
    turns_ignore_real_cost,
    two_queues_starve,
    waiter_misses_change,
}

#[test]
fn every_file_has_a_test() {
    let entries = std::fs::read_dir(source_root().join(FOLDER)).unwrap();
    let files = BTreeSet::from_iter(entries.map(|entry| entry.unwrap().path()));
    assert_eq!(files, TESTS.iter().copied().map(file).collect());
}
