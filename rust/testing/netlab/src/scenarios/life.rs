//! Crashes, restarts and clock skew.

use crate::LabError;
use crate::checks::Checks;
use crate::lab::{Lab, LabSpec, Programs, most_admitted, one, rule, until, when};
use crate::limits::{HEAL_MAX, PATIENCE};

const LIMIT: u64 = 2_000;

/// Kills and restarts a gabiond whose peer is an nginx.
pub(super) async fn gabiond_killed_and_started_again(
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    killed_and_started_again(programs, checks, &[2]).await
}

/// Kills and restarts an nginx with all its workers. Its peers are a gabiond and another nginx.
pub(super) async fn nginx_killed_and_started_again(
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    killed_and_started_again(programs, checks, &[0, 1]).await
}

/// 40 hits, a crash, 5 hits under the same name: 45 everywhere.
async fn killed_and_started_again(
    programs: &Programs,
    checks: &mut Checks,
    nginx: &[usize],
) -> Result<(), LabError> {
    let rules = [rule("few", 100, "d", ""), rule("wide", LIMIT, "d", "")];
    let spec = LabSpec::alike(3, &rules).with_nginx(nginx);
    let mut lab = Lab::start(programs, spec).await?;
    let all = lab.all();
    lab.members[0].ask("few", "k", 40).await?;
    let before = lab.load(&all, ("wide", one("k")), 200.0, 3.0).await?;
    lab.wait_left(&all[1..], ("few", "k"), 60, PATIENCE).await?;
    lab.wait_left(&all, ("wide", "k"), LIMIT - before.admitted, PATIENCE)
        .await?;

    lab.members[0].kill();
    let meanwhile = lab.load(&[1, 2], ("wide", one("k")), 200.0, 2.0).await?;
    lab.start_member(0).await?;
    lab.wait_connected(2, PATIENCE).await?;
    lab.members[0].ask("few", "k", 5).await?;
    let took = lab.wait_left(&all, ("few", "k"), 55, HEAL_MAX).await?;
    checks.holds("40 hits, a crash, 5 hits are 45 everywhere", true, "45");
    checks.took("after", took);
    let sum = before.admitted + meanwhile.admitted;
    lab.wait_left(&all, ("wide", "k"), LIMIT - sum, HEAL_MAX)
        .await?;
    checks.holds("it has the counts of before from its peers", true, sum);
    let denied = before.denied + meanwhile.denied;
    checks.none("nobody was denied under the limit", denied);
    lab.exhaust(checks, (sum, LIMIT), 500.0, 4.0).await?;
    lab.check_health(checks).await
}

/// Restarts each member in turn under load. The second is nginx.
pub(super) async fn rolling_restart_under_load(
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    let spec = LabSpec::alike(3, &[rule("wide", LIMIT, "d", "")]).with_nginx(&[1]);
    let mut lab = Lab::start(programs, spec).await?;
    let all = lab.all();
    let (mut admitted, mut denied, mut errors) = (0, 0, 0);
    let mut ended_well = true;
    for i in 0..3 {
        let others: Vec<usize> = all.iter().copied().filter(|other| *other != i).collect();
        let first = lab.load(&all, ("wide", one("k")), 150.0, 1.0).await?;
        // Load goes to the others, as it would once Envoy had drained this member.
        let mut leaving = lab.members.remove(i);
        let rest = lab.load(&others, ("wide", one("k")), 150.0, 2.0);
        let (rest, stopped) = tokio::join!(rest, leaving.stop());
        ended_well &= stopped?;
        lab.members.insert(i, leaving);
        lab.start_member(i).await?;
        lab.wait_connected(2, PATIENCE).await?;
        let rest = rest?;
        errors += first.error_count + rest.error_count;
        admitted += first.admitted + rest.admitted;
        denied += first.denied + rest.denied;
        let took = lab
            .wait_left(&all, ("wide", "k"), LIMIT - admitted, HEAL_MAX)
            .await?;
        checks.took(
            format!("member {} came back: all counts are there after", i + 1),
            took,
        );
    }
    checks.holds("each member ended with 0", ended_well, ended_well);
    checks.none("every request was answered", errors);
    checks.none("nobody was denied under the limit", denied);
    lab.exhaust(checks, (admitted, LIMIT), 500.0, 4.0).await?;
    lab.check_health(checks).await
}

/// Member 3 starts with a clock that is 30 s ahead: the cluster's time is that of the others, and
/// windows of 10 s hold.
pub(super) async fn one_clock_is_off(
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    const WINDOW_LIMIT: u64 = 500;
    let rule = "{name: ten, domain: lab, rate: 50r/s, window: 10s, descriptors: [{key: ten}]}";
    let mut spec = LabSpec::alike(3, &[rule.to_owned()]);
    spec.members[2].clock_ahead_s = 30;
    let mut lab = Lab::start(programs, spec).await?;
    let all = lab.all();
    let correction = until("the clock of member 3 is set right", PATIENCE, || async {
        let ns = lab.members[2].number("/gossip/clock_correction_ns").await?;
        let off_ms = (ns + 30_000_000_000) / 1_000_000;
        Ok(when(off_ms.abs() < 250, ns / 1_000_000, format!("{ns} ns")))
    })
    .await?;
    checks.holds(
        "member 3 goes back by 30 s",
        true,
        format!("{correction} ms"),
    );
    for i in [0, 1] {
        let ns = lab.members[i].number("/gossip/clock_correction_ns").await?;
        let stays = ns.abs() < 250_000_000;
        checks.holds(
            format!("member {} stays", i + 1),
            stays,
            format!("{} ms", ns / 1_000_000),
        );
    }
    // From the middle of a window to the middle of another one: each of the four is used up, the
    // first and the last by a half that is offered twice what it holds.
    lab.wait_phase(10, 5_000..5_500).await?;
    let load = lab.load(&all, ("ten", one("k")), 200.0, 30.0).await?;
    let most = 4 * most_admitted(WINDOW_LIMIT, 3);
    checks.within(
        "admitted in four windows",
        load.admitted,
        4 * WINDOW_LIMIT,
        most,
    );
    checks.none("every request was answered", load.error_count);
    lab.check_health(checks).await
}
