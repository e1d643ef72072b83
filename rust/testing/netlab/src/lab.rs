//! One scenario's files, network and members, with helpers to send load and wait for convergence.
//!
//! Members stop before their network is removed. Every wait has a deadline and reports the last
//! state that it observed.

use std::fs::Permissions;
use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use gabion_loader::mix::MixSpec;
use gabion_loader::report::Report;
use gabion_loader::run::{Live, Plan, run};
use gabion_loader::schedule::{Arrivals, Schedule};
use gabion_loader::target::Target;
use gabion_loader::template::{HitsField, Shape};
use gabion_testkit::RunDir;

use crate::LabError;
use crate::checks::Checks;
use crate::limits::{
    CALL_TIMEOUT, DAY_ROOM_S, LOOK_EVERY, MEMBER_RSS_BYTES_MAX, OVER_PER_MILLE, PATIENCE,
};
use crate::member::{self, DOMAIN, Door, Member, MemberSpec};
use crate::net::{GOSSIP_PORT, Net, address};
use crate::nginx::NginxPrograms;
use crate::relay::{LinkFaults, Relay};

/// Length of a day, in seconds.
const DAY_S: u64 = 86_400;

/// The inputs of every scenario.
#[derive(Clone, Debug)]
pub struct Programs {
    /// The program under test.
    pub gabiond: PathBuf,
    /// nginx and the module under test.
    pub nginx: NginxPrograms,
    /// The seed of arrivals, keys and faults.
    pub seed: u64,
}

/// The members and links of a lab.
#[derive(Clone, Debug)]
pub struct LabSpec {
    /// One for each member.
    pub members: Vec<MemberSpec>,
    /// Relayed links with these faults; `None`: members reach each other over the bridge.
    pub links: Option<LinkFaults>,
    /// Whether members start with their peer files filled in.
    pub introduced: bool,
    /// The key that signs frames, two hexadecimal digits that are repeated; `None`: not signed.
    pub signed: Option<&'static str>,
}

impl LabSpec {
    /// Members with the same rules, each a line as in a configuration file.
    pub fn alike(members: usize, rules: &[String]) -> LabSpec {
        let lines: String = rules.iter().map(|rule| format!("- {rule}\n")).collect();
        let member = |i: usize| MemberSpec {
            door: Door::Gabiond,
            limits: format!("limits:\n{lines}"),
            name: format!("m{}", i + 1),
            table_bytes: "8m",
            cluster: "netlab".to_owned(),
            clock_ahead_s: 0,
            keys: None,
            gabiond: None,
            pod: None,
        };
        LabSpec {
            members: (0..members).map(member).collect(),
            links: None,
            introduced: true,
            signed: None,
        }
    }

    /// Makes these members nginx.
    #[must_use]
    pub fn with_nginx(mut self, members: &[usize]) -> LabSpec {
        for i in members {
            self.members[*i].door = Door::Nginx;
        }
        self
    }
}

/// A rule whose descriptor has the rule's name, with `limit` hits per `unit` (`d`, `m`, ...).
/// It is fast however small, because the scenarios test the replication of counts. They
/// read with checks of no hits, which must not make it record denied costs.
pub fn rule(name: &str, limit: u64, unit: &str, more: &str) -> String {
    format!(
        "{{name: {name}, domain: {DOMAIN}, rate: {limit}r/{unit}{more}, \
         descriptors: [{{key: {name}}}], pace: fast, overdraft: false}}"
    )
}

/// A running lab.
#[derive(Debug)]
pub struct Lab {
    // Fields drop in this order: processes, relay, network, files.
    /// The members.
    pub members: Vec<Member>,
    /// The relay, where the scenario has one.
    pub relay: Option<Relay>,
    /// The network.
    pub net: Net,
    dir: RunDir,
    programs: Programs,
    doors: Vec<Door>,
    started: Instant,
}

/// Sleeps past midnight if it is near, because the end of a daily window would reset counts.
async fn avoid_midnight() -> Result<(), LabError> {
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_s = now.map_err(LabError::odd)?.as_secs();
        let left_s = DAY_S - now_s % DAY_S;
        if left_s > DAY_ROOM_S {
            return Ok(());
        }
        println!("  a day ends in {left_s} s; waiting for the next one");
        tokio::time::sleep(Duration::from_secs(left_s + 1)).await;
    }
}

impl Lab {
    /// Builds the network and starts all members. If they have peer lists, waits until they
    /// connect.
    pub async fn start(programs: &Programs, spec: LabSpec) -> Result<Lab, LabError> {
        let introduced = spec.introduced;
        let mut lab = Lab::prepare(programs, spec).await?;
        for i in lab.all() {
            lab.introduce(i, introduced)?;
            lab.start_member(i).await?;
        }
        if introduced {
            lab.wait_connected(lab.members.len() - 1, PATIENCE).await?;
        }
        Ok(lab)
    }

    /// Builds the network without starting any member.
    pub async fn prepare(programs: &Programs, spec: LabSpec) -> Result<Lab, LabError> {
        avoid_midnight().await?;
        let count = spec.members.len();
        let dir = RunDir::new("gabion-netlab")?;
        let net = Net::new(count)?;
        let relay = match spec.links {
            Some(faults) => Some(Relay::start(count, faults, programs.seed).await?),
            None => None,
        };
        for i in 0..count {
            write_keys(dir.path(), i, &[(1, spec.signed.unwrap_or_default())])?;
        }
        let doors = spec.members.iter().map(|member| member.door).collect();
        let members = spec.members.into_iter().enumerate().map(|(i, mut member)| {
            member.keys = spec.signed.map(|_| keys_file(dir.path(), i));
            Member::new(i, member)
        });
        Ok(Lab {
            members: members.collect::<Result<_, _>>()?,
            relay,
            net,
            dir,
            programs: programs.clone(),
            doors,
            started: Instant::now(),
        })
    }

    /// Writes the peer file of member `i`, with all its peers or none.
    pub fn introduce(&self, i: usize, all: bool) -> Result<(), LabError> {
        let mut peers = Vec::new();
        for peer in (0..self.members.len()).filter(|peer| all && *peer != i) {
            peers.push(match &self.relay {
                Some(relay) => relay.address_of(peer, i)?,
                None => SocketAddr::from((address(peer), GOSSIP_PORT)),
            });
        }
        self.members[i].set_peers(self.dir.path(), &peers)
    }

    /// Writes the key file of member `i`, which takes effect on its next reload.
    pub fn set_keys(&self, i: usize, keys: &[(u8, &str)]) -> Result<(), LabError> {
        write_keys(self.dir.path(), i, keys)
    }

    /// Starts or restarts a member, with the same address and name.
    pub async fn start_member(&mut self, i: usize) -> Result<(), LabError> {
        self.members[i].start(&self.programs, self.dir.path()).await
    }

    /// Where its files are.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// What member `i` has logged.
    pub fn log(&self, i: usize) -> String {
        self.members[i].log(self.dir.path())
    }

    /// The indices of all members.
    pub fn all(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    /// Waits until every running member has two-way gossip with exactly `peers` others.
    pub async fn wait_connected(&self, peers: usize, most: Duration) -> Result<(), LabError> {
        let up = self.all().into_iter().filter(|i| self.members[*i].is_up());
        self.wait_peers(&up.collect::<Vec<_>>(), peers, most).await
    }

    /// Like [`Lab::wait_connected`], for a subset of the members.
    pub async fn wait_peers(
        &self,
        members: &[usize],
        peers: usize,
        most: Duration,
    ) -> Result<(), LabError> {
        for i in members {
            let member = &self.members[*i];
            let what = format!("{peers} peers of member {}", i + 1);
            until(&what, most, || async {
                let up = member.peers_up().await?;
                Ok(when(up == peers, (), format!("{up} are up")))
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until all of `members` show `left` remaining for a key, and returns how long that
    /// took.
    pub async fn wait_left(
        &self,
        members: &[usize],
        (rule, key): (&str, &str),
        left: u64,
        most: Duration,
    ) -> Result<Duration, LabError> {
        let start = Instant::now();
        for i in members {
            let what = format!("{left} left of {rule}/{key} at member {}", i + 1);
            until(&what, most, || async {
                let seen = self.members[*i].left(rule, key).await?;
                Ok(when(seen == left, (), format!("{seen} are left")))
            })
            .await?;
        }
        Ok(start.elapsed())
    }

    /// [`Loader::load`] on members of this lab.
    pub async fn load(
        &self,
        members: &[usize],
        keys: (&str, MixSpec),
        per_s: f64,
        seconds: f64,
    ) -> Result<Report, LabError> {
        self.loader().load(members, keys, per_s, seconds).await
    }

    /// Overloads key `k` of rule `wide` on all members. With the `earlier` hits, they must admit
    /// its `limit`.
    pub(crate) async fn exhaust(
        &self,
        checks: &mut Checks,
        (earlier, limit): (u64, u64),
        per_s: f64,
        seconds: f64,
    ) -> Result<(), LabError> {
        let all = self.all();
        let load = self.load(&all, ("wide", one("k")), per_s, seconds).await?;
        checks.none("the overload was answered", load.error_count + load.unsent);
        let slowest_ms = load.latency.max_us / 1e3;
        checks.fact("its slowest answer", format!("{slowest_ms:.0} ms"));
        let most = most_admitted(limit, all.len());
        checks.within("admitted in all", earlier + load.admitted, limit, most);
        Ok(())
    }

    /// Waits until the cluster's clock is `phase_ms` into a window of `window_s` seconds.
    pub(crate) async fn wait_phase(
        &self,
        window_s: u64,
        phase_ms: std::ops::Range<u64>,
    ) -> Result<(), LabError> {
        let most = Duration::from_secs(2 * window_s);
        until("the window's phase", most, || async {
            let snapshot = self.members[0].snapshot().await?;
            let now_ns = snapshot["cluster_time_ns"].as_str().unwrap_or_default();
            let now_ms = now_ns.parse::<u64>().map_err(LabError::odd)? / 1_000_000;
            let at_ms = now_ms % (window_s * 1_000);
            Ok(when(phase_ms.contains(&at_ms), (), format!("{at_ms} ms")))
        })
        .await
    }

    /// A handle that sends load while members start and stop.
    pub fn loader(&self) -> Loader {
        Loader {
            doors: self.doors.clone(),
            seed: self.programs.seed,
        }
    }

    /// The final checks of every scenario: no crash, no restarted gossip loop, and bounded memory.
    pub async fn check_health(&mut self, checks: &mut Checks) -> Result<(), LabError> {
        let mut most_bytes = 0;
        for i in self.all() {
            let crash = self.members[i].crash();
            let log = self.log(i);
            let deaths = ["panicked", "exited on signal"].map(|word| log.matches(word).count());
            let deaths: usize = deaths.iter().sum();
            let well = crash.is_none() && deaths == 0;
            if !well {
                let how = crash.map_or_else(|| format!("{deaths} panics"), |e| e.to_string());
                checks.holds(format!("member {} lives", i + 1), false, how);
                continue;
            }
            if !self.members[i].is_up() {
                continue;
            }
            let restarts = self.members[i]
                .number("/gossip/driver_counters/restarts")
                .await?;
            if restarts != 0 {
                checks.holds("no gossip loop was started again", false, restarts);
            }
            most_bytes = most_bytes.max(self.members[i].resident_most_bytes().unwrap_or(u64::MAX));
        }
        let mib = most_bytes >> 20;
        checks.within(
            "most memory of a member, MiB",
            mib,
            1,
            MEMBER_RSS_BYTES_MAX >> 20,
        );
        checks.fact(
            "took",
            format!("{:.1} s", self.started.elapsed().as_secs_f64()),
        );
        Ok(())
    }
}

/// Sends load to a lab's members. It does not borrow the lab, so the lab can change meanwhile.
#[derive(Clone, Debug)]
pub struct Loader {
    doors: Vec<Door>,
    seed: u64,
}

impl Loader {
    /// Sends open-loop load with random arrivals to the members in turn, over gRPC or HTTP.
    pub async fn load(
        &self,
        members: &[usize],
        (rule, keys): (&str, MixSpec),
        per_s: f64,
        seconds: f64,
    ) -> Result<Report, LabError> {
        let some = |door| {
            let of_door = |i: &&usize| self.doors[**i] == door;
            let some: Vec<usize> = members.iter().filter(of_door).copied().collect();
            let share = some.len() as f64 / members.len() as f64;
            self.load_of(door, some, (rule, keys.clone()), per_s * share, seconds)
        };
        let (one, two) = tokio::join!(some(Door::Gabiond), some(Door::Nginx));
        Ok(match (one?, two?) {
            (Some(one), Some(two)) => merge_reports(one, two),
            (one, two) => one.or(two).unwrap_or_default(),
        })
    }

    async fn load_of(
        &self,
        door: Door,
        members: Vec<usize>,
        (rule, keys): (&str, MixSpec),
        per_s: f64,
        seconds: f64,
    ) -> Result<Option<Report>, LabError> {
        if members.is_empty() {
            return Ok(None);
        }
        let targets = members.iter().map(|i| member::target(door, *i).parse());
        let targets: Result<Vec<Target>, _> = targets.collect();
        let schedule = Schedule::constant(per_s, seconds).map_err(LabError::odd)?;
        let shape = match door {
            Door::Gabiond => Shape::grpc(DOMAIN, &[format!("{rule}={{key}}")], HitsField::Request),
            Door::Nginx => Shape::http(&format!("/{rule}?k={{key}}"), &[]),
        };
        let plan = Plan {
            schedule: schedule.spread(Arrivals::Independent),
            targets: targets.map_err(LabError::odd)?,
            mix: keys,
            seed: self.seed,
            shape: shape.map_err(LabError::odd)?,
            concurrency: 512,
            connections: 1,
            timeout: CALL_TIMEOUT,
        };
        let report = run(plan, Arc::new(Live::default())).await;
        report.map(Some).map_err(LabError::odd)
    }
}

fn keys_file(dir: &Path, i: usize) -> PathBuf {
    dir.join(format!("keys-{}", i + 1))
}

/// Writes an owner-only key file. Each key is an id and two hexadecimal digits to repeat.
fn write_keys(dir: &Path, i: usize, keys: &[(u8, &str)]) -> Result<(), LabError> {
    let lines = keys
        .iter()
        .map(|(id, digits)| format!("{id}:{}\n", digits.repeat(32)));
    let part = dir.join(format!("keys-{}.part", i + 1));
    std::fs::write(&part, lines.collect::<String>())?;
    std::fs::set_permissions(&part, Permissions::from_mode(0o600))?;
    std::fs::rename(part, keys_file(dir, i))?;
    Ok(())
}

/// Merges the reports of two concurrent loads, keeping the worse latencies.
fn merge_reports(one: Report, two: Report) -> Report {
    let worse = if one.latency.p99_us >= two.latency.p99_us {
        one.latency
    } else {
        two.latency
    };
    Report {
        offered: one.offered + two.offered,
        sent: one.sent + two.sent,
        late: one.late + two.late,
        unsent: one.unsent + two.unsent,
        admitted: one.admitted + two.admitted,
        denied: one.denied + two.denied,
        error_count: one.error_count + two.error_count,
        elapsed_s: one.elapsed_s.max(two.elapsed_s),
        seed: one.seed,
        latency: worse,
        ..Report::default()
    }
}

/// The most that a cluster may admit: the limit plus 1%, or plus one hit per member if that is
/// more.
pub fn most_admitted(limit: u64, members: usize) -> u64 {
    limit + (limit * OVER_PER_MILLE / 1_000).max(members as u64)
}

/// Polls until `probe` returns a value, fails or times out. Its inner error describes the current
/// state.
pub async fn until<T, F>(
    what: &str,
    most: Duration,
    mut probe: impl FnMut() -> F,
) -> Result<T, LabError>
where
    F: Future<Output = Result<Result<T, String>, LabError>>,
{
    let start = Instant::now();
    loop {
        match probe().await? {
            Ok(found) => return Ok(found),
            Err(seen) if start.elapsed() > most => {
                return Err(LabError::Late {
                    what: format!("{what}: {seen}"),
                    seconds: most.as_secs(),
                });
            }
            Err(_) => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

/// The result of one poll in [`until`]: `value` if `done`, and otherwise the state `seen`.
pub(crate) fn when<T>(done: bool, value: T, seen: String) -> Result<T, String> {
    done.then_some(value).ok_or(seen)
}

/// A key mix with a single key.
pub fn one(key: &str) -> MixSpec {
    MixSpec::Single(key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wait_ends_with_what_was_seen_last() {
        let mut n = 0;
        let found = until("three", PATIENCE, || {
            n += 1;
            async move { Ok(if n == 3 { Ok(n) } else { Err(n.to_string()) }) }
        });
        assert_eq!(found.await.unwrap(), 3);
        let never = until("more", Duration::from_millis(20), || async {
            Ok(Err::<(), _>("too few".to_owned()))
        });
        let error = never.await.unwrap_err().to_string();
        assert!(error.contains("more: too few"), "{error}");
    }

    #[test]
    fn the_bound_is_a_percent_or_a_hit_for_each() {
        assert_eq!(most_admitted(2_000, 4), 2_020);
        assert_eq!(most_admitted(5, 10), 15);
    }

    #[test]
    fn rules_are_lines_of_a_configuration() {
        let text = rule("a", 20, "d", ", cardinality: 100");
        assert!(
            text.contains("rate: 20r/d, cardinality: 100, descriptors: [{key: a}]"),
            "{text}"
        );
    }
}
