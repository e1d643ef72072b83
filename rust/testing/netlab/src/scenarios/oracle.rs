//! Compares real members with a textbook limiter, under every algorithm at once. spec: bnd-12

mod traffic;

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use gabion_oracle::{Kind, Policy, Summary};
use tokio::time::sleep;

use crate::LabError;
use crate::checks::Checks;
use crate::lab::{Lab, LabSpec, Programs, rule, until};
use crate::limits::PATIENCE;
use crate::relay::LinkFaults;
use traffic::{Traffic, unix_ns};

const DAY_S: u64 = 86_400;
/// Members report each other as unreachable for about this long after they meet.
const WARM_UP: Duration = Duration::from_secs(3);
/// Time for a hit to reach every member: a 0.5 s flush, the link, and scheduling on a busy host.
const REPLICATION: Duration = Duration::from_secs(2);
/// The same when anti-entropy has to repair what forwarding missed. spec: dis-14
const FORWARDED_REPLICATION: Duration = Duration::from_secs(6);

/// A rule as members and the oracle each see it.
struct Limit {
    name: &'static str,
    yaml: String,
    policy: Policy,
}

/// One rule of each algorithm, with limits in proportion to `scale`.
fn limits(scale: u32) -> Vec<Limit> {
    let window = |name, limit: u32, (window_s, bucket_s): (u64, u64), sliding| {
        let limit = limit * scale;
        let options = format!(", window: {window_s}s, bucket: {bucket_s}s, sliding: {sliding}");
        Limit {
            name,
            yaml: rule(name, u64::from(limit) * DAY_S / window_s, "d", &options),
            policy: Policy::Window {
                limit,
                bucket_ns: bucket_s * 1_000_000_000,
                buckets: window_s / bucket_s + u64::from(sliding == "strict"),
                weighted: sliding == "weighted",
            },
        }
    };
    let bucket = |name, per_minute: u32, burst: u32| Limit {
        name,
        yaml: rule(
            name,
            u64::from(per_minute * scale),
            "m",
            &format!(", burst: {burst}"),
        ),
        policy: Policy::TokenBucket {
            rate: f64::from(per_minute * scale) / 60.0,
            burst,
        },
    };
    vec![
        window("daily", 50, (DAY_S, DAY_S), "live"),
        window("fixed", 10, (2, 2), "live"),
        window("live", 15, (4, 1), "live"),
        window("strict", 15, (4, 1), "strict"),
        window("weighted", 15, (4, 2), "weighted"),
        bucket("fast", 120, 10),
        bucket("slow", 5, 5 + 5 * scale),
    ]
}

fn spec(members: usize, scale: u32) -> LabSpec {
    let rules: Vec<_> = limits(scale).into_iter().map(|limit| limit.yaml).collect();
    LabSpec::alike(members, &rules).with_nginx(&[0])
}

/// Starts the members and runs traffic before, during and after `operation`.
async fn compare(
    programs: &Programs,
    lab: &mut Lab,
    replication: Duration,
    operation: impl AsyncFnOnce(&mut Lab, &Traffic) -> Result<(), LabError>,
) -> Result<Summary, LabError> {
    for i in lab.all() {
        lab.introduce(i, true)?;
        lab.start_member(i).await?;
    }
    lab.wait_connected(lab.members.len() - 1, PATIENCE).await?;
    sleep(WARM_UP).await;
    let traffic = Traffic::new(lab, &limits(2), replication);
    let operate = async {
        traffic.phase().await;
        operation(lab, &traffic).await?;
        traffic.phase().await;
        Ok(())
    };
    traffic.run_during(programs.seed, operate).await
}

async fn report(
    mut lab: Lab,
    summary: &Summary,
    kinds: &[Kind],
    checks: &mut Checks,
) -> Result<(), LabError> {
    checks.holds(
        "the load exceeds the limits",
        summary.ideal < summary.requests,
        summary,
    );
    for kind in kinds {
        checks.within(kind.name(), summary.of(*kind).count() as u64, 0, 0);
    }
    lab.check_health(checks).await
}

/// Restarts a member gracefully and sends it no requests until it is ready.
async fn restart(lab: &mut Lab, traffic: &Traffic, i: usize) -> Result<(), LabError> {
    let client = traffic.drain(i).await;
    lab.members[i].stop().await?;
    lab.start_member(i).await?;
    until("a restarted member is ready", PATIENCE, || async {
        Ok(client
            .is_ready()
            .await?
            .then_some(())
            .ok_or_else(|| "not ready".to_owned()))
    })
    .await
}

pub(super) async fn steady(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut lab = Lab::prepare(programs, spec(4, 2)).await?;
    let summary = compare(programs, &mut lab, REPLICATION, async |_, _| Ok(())).await?;
    report(lab, &summary, &Kind::ALL, checks).await
}

pub(super) async fn forwarding(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut spec = spec(5, 2);
    spec.links = Some(LinkFaults {
        delay: Duration::from_millis(40),
        jitter: Duration::ZERO,
        late_percent: 0,
        twice_percent: 0,
    });
    let mut lab = Lab::prepare(programs, spec).await?;
    for member in &mut lab.members[1..] {
        member.set_gossip_option("fanout", "2");
    }
    let summary = compare(programs, &mut lab, FORWARDED_REPLICATION, async |_, _| {
        Ok(())
    })
    .await?;
    report(lab, &summary, &Kind::ALL, checks).await
}

pub(super) async fn rollout(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut lab = Lab::prepare(programs, spec(3, 2)).await?;
    let operation = async |lab: &mut Lab, traffic: &Traffic| {
        for i in lab.all() {
            restart(lab, traffic, i).await?;
        }
        Ok(())
    };
    let summary = compare(programs, &mut lab, REPLICATION, operation).await?;
    report(lab, &summary, &Kind::ALL, checks).await
}

pub(super) async fn policy(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut lab = Lab::prepare(programs, spec(3, 2)).await?;
    let operation = async |lab: &mut Lab, traffic: &Traffic| {
        let (start_ns, dir) = (unix_ns(), lab.dir().to_owned());
        for (member, tighter) in lab.members.iter_mut().zip(spec(3, 1).members) {
            member.change_limits(&dir, tighter.limits).await?;
        }
        traffic.changed(start_ns..unix_ns(), &limits(1));
        // Old workers count in the zone that the reload replaced. spec: slt-14
        if lab.log(0).contains("zone_migrated") {
            traffic.relayed(0, start_ns);
        }
        Ok(())
    };
    let summary = compare(programs, &mut lab, REPLICATION, operation).await?;
    report(lab, &summary, &Kind::ALL, checks).await
}

pub(super) async fn clock(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut lab = Lab::prepare(programs, spec(2, 2)).await?;
    let operation = async |lab: &mut Lab, traffic: &Traffic| {
        lab.members[1].spec.clock_ahead_s = 3_600;
        restart(lab, traffic, 1).await
    };
    let summary = compare(programs, &mut lab, REPLICATION, operation).await?;
    report(lab, &summary, &Kind::ALL, checks).await
}

/// Members with different key secrets cannot agree on Remaining, but their bound must show it.
pub(super) async fn secret(programs: &Programs, checks: &mut Checks) -> Result<(), LabError> {
    let mut lab = Lab::prepare(programs, spec(2, 2)).await?;
    let file = lab.dir().join("key-secret");
    std::fs::write(&file, "5a".repeat(16))?;
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600))?;
    lab.members[1].set_gossip_option("key_secret_file", &file.to_string_lossy());
    let summary = compare(programs, &mut lab, REPLICATION, async |_, _| Ok(())).await?;
    report(lab, &summary, &[Kind::WrongDenial, Kind::Excess], checks).await
}
