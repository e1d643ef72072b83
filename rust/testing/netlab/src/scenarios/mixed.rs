//! gabiond and nginx in one cluster.

use crate::LabError;
use crate::checks::Checks;
use crate::lab::{Lab, LabSpec, Programs, one, rule};
use crate::limits::HEAL_MAX;

const LIMIT: u64 = 2_000;

/// Hits counted by one adapter are shown and enforced by the other.
pub(super) async fn two_adapters_one_limit(
    programs: &Programs,
    checks: &mut Checks,
) -> Result<(), LabError> {
    let rules = [
        rule("wide", LIMIT, "d", ""),
        rule("few", 100, "d", ""),
        rule("own", 100, "d", ""),
    ];
    let spec = LabSpec::alike(4, &rules).with_nginx(&[2, 3]);
    let mut lab = Lab::start(programs, spec).await?;
    let all = lab.all();
    let (gabiond, nginx) = ([0, 1], [2, 3]);

    // 60 hits through one adapter, all the rest through the other
    for (by, other, key) in [(0, 2, "first"), (3, 1, "second")] {
        let passed = lab.members[by].ask("few", key, 60).await?;
        checks.holds(format!("60 hits on the {key} key pass"), passed, passed);
        let took = lab.wait_left(&all, ("few", key), 40, HEAL_MAX).await?;
        checks.took("both adapters show them after", took);
        let mut rest = 0;
        for _ in 0..50 {
            rest += u64::from(lab.members[other].ask("few", key, 1).await?);
        }
        checks.within("the other adapter admits what is left", rest, 40, 40);
    }

    // two loads one after the other, then all members at four times the limit
    let one_adapter = lab.load(&gabiond, ("wide", one("k")), 100.0, 3.0).await?;
    let two_door = lab.load(&nginx, ("wide", one("k")), 100.0, 3.0).await?;
    let denied = one_adapter.denied + two_door.denied;
    checks.none("nobody is denied under the limit", denied);
    let sum = one_adapter.admitted + two_door.admitted;
    lab.wait_left(&all, ("wide", "k"), LIMIT - sum, HEAL_MAX)
        .await?;
    lab.exhaust(checks, (sum, LIMIT), 800.0, 8.0).await?;
    lab.wait_left(&all, ("wide", "k"), 0, HEAL_MAX).await?;

    // A key that only one adapter has seen shares its counter with no other key.
    let fresh = lab.load(&nginx, ("own", one("k")), 40.0, 2.0).await?;
    checks.none("a fresh key is not denied", fresh.denied);
    for i in &all {
        let said = lab.log(*i).matches("collisions are computable").count();
        let what = format!("member {} says once that it has no counter secret", i + 1);
        checks.holds(what, said == 1, said);
    }
    let errors = [one_adapter, two_door, fresh].map(|load| load.error_count);
    let errors: u64 = errors.iter().sum();
    checks.none("every request was answered", errors);
    lab.check_health(checks).await
}
