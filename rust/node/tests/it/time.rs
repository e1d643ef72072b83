//! The cluster clock, end to end.

use crate::net::{MS, Net, SECOND, config, key, minute};
use gabion_node::{LimiterSpec, Note};
use gabion_rule::ClusterTime;

fn second() -> LimiterSpec {
    LimiterSpec {
        epoch_ns: SECOND,
        ..minute()
    }
}

fn with_errors(errors_ms: &[i64]) -> Net {
    let mut net = Net::new(23);
    for (i, error) in errors_ms.iter().enumerate() {
        let at = net.add(config(i as u64 + 1, i as u64 + 1, &[second()]));
        net.members[at].error_ns = error * MS as i64;
    }
    net.introduce();
    net
}

fn spread_ns(net: &Net) -> u64 {
    let times: Vec<ClusterTime> = (0..net.members.len())
        .map(|i| net.clock(i).cluster)
        .collect();
    *times.iter().max().unwrap() - *times.iter().min().unwrap()
}

#[test]
fn clocks_that_are_20_s_apart_meet_within_seconds() {
    for errors in [
        vec![0, 20_000],
        vec![0, 0, 20_000, 20_000],
        vec![0, 0, 0, -20_000],
        vec![0; 3],
    ] {
        let mut net = with_errors(&errors);
        net.run(15 * SECOND);
        assert!(
            spread_ns(&net) < 3 * MS,
            "{errors:?}: {} ns apart",
            spread_ns(&net)
        );
        let ends: Vec<i64> = net
            .members
            .iter()
            .map(|m| m.error_ns + m.offset_ns)
            .collect();
        let low = errors.iter().min().unwrap();
        let high = errors.iter().max().unwrap();
        let within = |e: &i64| (low - 1..=high + 1).contains(&(e / MS as i64));
        assert!(ends.iter().all(within), "{ends:?}");
    }
}

#[test]
fn a_newcomer_with_a_wrong_clock_counts_with_the_others_at_once() {
    let mut net = with_errors(&[0, 0, 0]);
    net.run(10 * SECOND);
    let late = net.add(config(9, 9, &[second()]));
    net.members[late].error_ns = 3_600 * SECOND as i64;
    net.introduce();
    net.run(2 * SECOND);
    assert!(spread_ns(&net) < 2 * MS, "{}", spread_ns(&net));
    assert!(
        net.members[..3]
            .iter()
            .all(|m| (m.error_ns + m.offset_ns).unsigned_abs() < MS)
    );
}

#[test]
fn a_clock_that_jumps_back_11_s_voids_the_future_and_comes_back() {
    let mut net = with_errors(&[0, 0, 0]);
    net.run(10 * SECOND);
    let e = net.epoch(&second());
    (0..3).for_each(|i| net.own(i, 0, key(1), e, 20));
    net.run(20 * MS);
    assert!(net.all_see(0, key(1), e, 60));
    net.members[0].error_ns -= 11 * SECOND as i64;
    net.run(100 * MS);
    assert_eq!(net.total(0, 0, key(1), e), 0, "eleven epochs ahead: void");
    assert!(net.members[0].node.stats().void_cells > 0);
    net.run(3 * SECOND);
    assert!(
        spread_ns(&net) < 3 * MS,
        "it follows the others: {}",
        spread_ns(&net)
    );
    let e = net.epoch(&second());
    (0..3).for_each(|i| net.own(i, 0, key(1), e, 20));
    net.run(20 * MS);
    assert!(net.all_see(0, key(1), e, 60), "and counts with them again");
}

#[test]
fn an_hour_ahead_gives_no_refill_to_the_others() {
    let mut net = with_errors(&[0, 0, 0, 0]);
    net.run(10 * SECOND);
    let steps: u32 = net.members[1..].iter().map(|m| m.steps).sum();
    net.members[0].error_ns += 3_600 * SECOND as i64;
    net.run(3 * SECOND);
    assert_eq!(net.members[1..].iter().map(|m| m.steps).sum::<u32>(), steps);
    assert!(spread_ns(&net) < 3 * MS);
}

#[test]
fn rows_of_epochs_that_are_over_or_far_ahead_are_dropped_and_counted() {
    let mut net = with_errors(&[0, 0]);
    net.members[1].ignores_corrections = true;
    net.members[1].error_ns = 60 * SECOND as i64;
    net.members[0].ignores_corrections = true;
    net.run(SECOND);
    let e = net.epoch(&second());
    net.own(0, 0, key(1), e, 20);
    net.own(1, 0, key(1), e + 60, 20);
    net.run(100 * MS);
    assert_eq!(net.members[0].node.stats().drop_future_epoch, 1);
    assert_eq!(net.members[1].node.stats().drop_old_epoch, 1);
    assert_eq!(net.members[0].node.remote_total(0, key(1), e + 60), 0);
    assert_eq!(net.members[1].node.remote_total(0, key(1), e), 0);
}

#[test]
fn a_clock_that_cannot_be_set_is_reported() {
    let mut net = with_errors(&[0, 0, 0]);
    net.run(5 * SECOND);
    net.members[2].ignores_corrections = true;
    net.members[2].error_ns = 5 * SECOND as i64;
    net.run(40 * SECOND);
    let about = 4_900..5_100;
    let reported =
        |n: &Note| matches!(n, Note::ClockSkew { node: 3, skew_ms } if about.contains(skew_ms));
    assert!(
        net.members[0].notes.iter().any(reported),
        "{:?}",
        net.members[0].notes
    );
    assert!(
        net.members[0].offset_ns.unsigned_abs() < 5 * MS,
        "the majority stays"
    );
}

/// Advances time while giving each member its host's clock, which is off by `host_errors_s`.
fn run_with_hosts(net: &mut Net, host_errors_s: &[i64], seconds: u64) {
    for _ in 0..seconds {
        for (member, error_s) in host_errors_s.iter().enumerate() {
            let host_ns =
                (crate::net::START + net.now).saturating_add_signed(error_s * SECOND as i64);
            let now = net.clock(member);
            net.members[member].node.set_host_time(host_ns, now);
            net.drain(member);
        }
        net.run(SECOND);
    }
}

fn error_ms(net: &Net, member: usize) -> i64 {
    (net.members[member].error_ns + net.members[member].offset_ns) / MS as i64
}

#[test]
fn a_wrong_newcomer_follows_a_single_good_member_and_gets_its_counts() {
    for error_s in [2, 3_600, 365 * 86_400].into_iter().flat_map(|s| [s, -s]) {
        let mut net = Net::new(1);
        net.add(config(5, 5, &[minute()]));
        let epoch = net.epoch(&minute());
        net.own(0, 0, key(1), epoch, 100);
        net.run(200 * MS);
        net.add(config(1, 1, &[minute()]));
        net.members[1].error_ns = error_s * SECOND as i64;
        net.introduce();
        run_with_hosts(&mut net, &[0, error_s], 30);
        assert_eq!(
            (error_ms(&net, 0), error_ms(&net, 1)),
            (0, 0),
            "{error_s} s"
        );
        assert!(net.all_see(0, key(1), epoch, 100), "{error_s} s");
    }
}

#[test]
fn an_offset_decays_by_one_percent_once_most_hosts_agree() {
    for sign in [1, -1] {
        let mut net = with_errors(&[sign * 3_000; 3]);
        run_with_hosts(&mut net, &[0, sign * 3, sign * 3], 30);
        assert!(
            (error_ms(&net, 0) - sign * 3_000).abs() < 5,
            "one host is outvoted"
        );
        run_with_hosts(&mut net, &[0, 0, sign * 3], 100);
        assert!(
            (1_900..2_100).contains(&(sign * error_ms(&net, 0))),
            "{}",
            error_ms(&net, 0)
        );
        assert!(spread_ns(&net) < 25 * MS);
        run_with_hosts(&mut net, &[0, 0, sign * 3], 600);
        assert!((0..3).all(|member| error_ms(&net, member).abs() < 25));
    }
}

#[test]
fn a_member_whose_host_slept_follows_a_younger_peer() {
    let mut net = with_errors(&[0]);
    run_with_hosts(&mut net, &[0], 10);
    net.add(config(2, 2, &[second()]));
    net.introduce();
    run_with_hosts(&mut net, &[0, 0], 10);
    // An hour passes for everything but the first member's monotonic clock.
    net.members[1].error_ns += 3_600 * SECOND as i64;
    let now = net.clock(0);
    net.members[0]
        .node
        .set_host_time(now.cluster.as_nanos() + 3_600 * SECOND, now);
    run_with_hosts(&mut net, &[3_600], 5);
    assert!((0..2).all(|member| (error_ms(&net, member) - 3_600_000).abs() < 5));
}

#[test]
fn a_wrong_host_that_starts_first_is_outvoted_however_the_others_join() {
    for (error_s, gap_s) in [(3_600, 1), (-3_600, 1), (3_600, 20), (-365 * 86_400, 20)] {
        let mut net = with_errors(&[error_s * 1_000, 0, 0]);
        (1..3).for_each(|member| net.members[member].alive = false);
        run_with_hosts(&mut net, &[error_s], 1);
        net.restart(1, config(2, 2, &[second()]));
        run_with_hosts(&mut net, &[error_s, 0], gap_s);
        assert_eq!(
            error_ms(&net, 1) == 0,
            gap_s == 1,
            "a tie waits, but not for long"
        );
        net.restart(2, config(3, 3, &[second()]));
        for seconds in [10, 80] {
            run_with_hosts(&mut net, &[error_s, 0, 0], seconds);
            assert!(
                (0..3).all(|member| error_ms(&net, member).abs() < 5),
                "{error_s} s, {gap_s} s"
            );
        }
    }
}
