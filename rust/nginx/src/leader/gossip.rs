//! The gossip thread of a worker. One worker at a time, the leader, runs the driver.
//!
//! All workers count in the zones, but the instance must appear to its cluster as one member. So
//! each worker's thread polls a lease in shared memory, and the holder runs the driver and
//! publishes its status. Each new driver has a higher session number, by which peers tell it from
//! the last.
//!
//! Requests never wait for this thread, and are decided on local counts if gossip fails. This
//! module does not call nginx.

mod ending;
mod fence;
mod peers;
mod renewal;
mod stop;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gabion::cluster::{self, Cluster, Host};
use gabion::specs::TableSpecs;
use gabion_driver::{Bell, ClusterClock, DriverHandle, monotonic_now};
use gabion_node::LimiterSpec;
use gabion_rule::Monotonic;
use gabion_table::{Mem, SubSpec};

use self::fence::Fence;
use self::peers::{former_peers, peers, previous_peers, vacate_port};
use self::renewal::keeping_lease;
use crate::config::settings::Settings;
use crate::leader::exact::server::{self, Server};
use crate::leader::health::hosting;
use crate::leader::lease::tick_of;
use crate::leader::state;
use crate::limits::{LEASE_LOOK_MS, LEAVE_PATIENCE_MS, READERS_STAY_MS, RETRY_AFTER_FAILURE_MS};
use crate::memory::commands::{Names, standing};
use crate::memory::zone::Zone;

pub(crate) use self::stop::Stop;
pub(crate) use crate::config::settings::shared_hasher;

/// Lets a request in any worker wake the leader's driver, so that an idle driver can sleep. Without
/// the bell, the driver keeps polling the zones.
pub(crate) static BELL: OnceLock<Bell> = OnceLock::new();

/// Notes that this worker may have changed a counter or a slot. spec: pmp-18
#[cfg(feature = "ngx-module")]
#[inline(always)]
pub(crate) fn note_request() {
    if let Some(bell) = BELL.get() {
        bell.note_request();
    }
}

/// Wakes the leader's driver if peers must learn of a finding soon. spec: pmp-8
#[cfg(feature = "ngx-module")]
#[inline(always)]
pub(crate) fn note(finding: gabion_pipeline::Finding<'_>, denied: bool) {
    if let Some(bell) = BELL.get() {
        bell.note(finding, denied);
    }
}

/// Carries out the admin commands that need the driver. Its argument is the driver, if this worker
/// runs one. Returns whether any command is unfinished.
type Executor<'a> = dyn FnMut(Option<&Arc<DriverHandle>>) -> bool + 'a;

/// Receives a log message and its stable event name.
type Logger<'a> = dyn Fn(&Say<'_>, &str) + 'a;

/// One zone and the specifications that the driver needs to replicate it.
pub(crate) struct Part<M: Mem> {
    /// The zone.
    pub zone: Arc<Zone<M>>,
    /// Descriptions of its rules.
    pub names: Vec<String>,
    /// The rules' specifications for the pump, which moves counts between table and node.
    pub subs: Vec<SubSpec>,
    /// The rules' specifications for the gossip node, which exchanges counts with peers.
    pub limiters: Vec<LimiterSpec>,
    /// The identifiers by which resets and flag changes address each rule, in table order.
    pub control_ids: Vec<Names>,
}

/// A log message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Say<'t> {
    /// Informational.
    Notice(&'t str),
    /// An error.
    Failure(&'t str),
}

/// A worker's candidacy for the lease, and the zones that it replicates while it holds it.
pub(crate) struct Leader<M: Mem> {
    /// The zones that hold rules, in configuration order; at least one. All are replicated, and the
    /// lease is reached through the first.
    pub parts: Vec<Part<M>>,
    /// Process id, shown in the status.
    pub pid: u32,
    /// This worker's lease id: 32 random bits, not 0.
    pub me: u32,
}

/// What a worker does about gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// It competes for the lease, and runs the driver while it holds that.
    Serve,
    /// It only finishes its open requests, during a binary upgrade. Its driver moves to a temporary
    /// port, since the new master needs the configured one. spec: slt-14
    Drain,
    /// It leaves gossip to other workers.
    Resign,
}

/// A running driver, and when its status was last published.
struct Running<M: Mem> {
    driver: Arc<DriverHandle>,
    /// Ends when the lease is acquired again.
    fence: Arc<Fence<M>>,
    /// Serves the workers' requests that wait in queues or for owners. `None` if no rule needs
    /// that.
    server: Option<Server>,
    /// The duty under which the driver started, which decided its port.
    duty: Duty,
    /// Whether it started with the previous driver's peers. Their published list is not overwritten
    /// until this driver has a peer set.
    inherited_peers: bool,
    /// When the last published snapshot was taken. `ZERO` before the first.
    posted_at: Monotonic,
    /// Whether the driver had caught up when that snapshot was published.
    is_settled: bool,
}

impl<M: Mem + Send + Sync + 'static> Leader<M> {
    /// Runs until `stop` is signalled. Once `duty` says that the worker must leave gossip to
    /// others, the lease is released at once, even if requests are still open. `say` receives log
    /// messages, and `execute` is called at each check of the lease. After a panic, it logs an
    /// error, releases the lease and retries.
    pub(crate) fn run(
        &self,
        settings: &Settings,
        stop: &Stop,
        duty: &dyn Fn() -> Duty,
        say: &Logger<'_>,
        execute: &mut Executor<'_>,
    ) {
        let Some(first) = self.parts.first() else {
            return;
        };
        loop {
            // A panic leaves no broken state: dropping the driver stops it, and the zone consists
            // of atomics.
            let ended = catch_unwind(AssertUnwindSafe(|| {
                self.run_until_stopped(&first.zone, settings, stop, duty, say, execute);
            }));
            first.zone.give_lease_up(self.me);
            if ended.is_ok() {
                return;
            }
            let text = "gossip failed inside this worker; requests are decided on local counts \
                        while it restarts. Please report this";
            say(&Say::Failure(text), "gossip_panicked");
            if stop.wait(Duration::from_millis(RETRY_AFTER_FAILURE_MS)) {
                return;
            }
        }
    }

    /// The thread's loop. `lead` is the first zone, through which the lease is reached.
    fn run_until_stopped(
        &self,
        lead: &Zone<M>,
        settings: &Settings,
        stop: &Stop,
        duty: &dyn Fn() -> Duty,
        say: &Logger<'_>,
        execute: &mut Executor<'_>,
    ) {
        let mut running: Option<Running<M>> = None;
        loop {
            match duty() {
                Duty::Resign => self.resign(lead, running.take()),
                duty => self.poll_lease(lead, &mut running, duty, settings, say),
            }
            if let Some(running) = &mut running {
                publish_status(lead, running);
                let snapshot = running.driver.latest_snapshot();
                // The configured port is taken, and the driver uses another. That is expected only
                // during a binary upgrade, so the driver is told whether one is still going on.
                if snapshot.fallback_for.is_some() {
                    running.driver.set_hosting(hosting(settings));
                }
                // A running driver can raise its session, and the next driver's must be higher.
                lead.raise_session(snapshot.session);
            }
            let busy = execute(running.as_ref().map(|running| &running.driver));
            // An unfinished admin command is polled often, since nothing wakes this thread for it.
            if stop.wait(Duration::from_millis(if busy { 2 } else { LEASE_LOOK_MS })) {
                break;
            }
        }
        // The worker exits. The driver stops after a last save, admin commands get a last turn
        // without it, and a driver runs once more if other requests have been counted since.
        let duty = duty();
        self.hand_over(lead, running, duty);
        execute(None);
        self.pass_on_late_requests(lead, duty, settings, say);
    }

    /// Takes or renews the lease, and starts or stops the driver to match.
    ///
    /// Starting or stopping a driver can outlast the lease, so `keeping_lease` renews it meanwhile.
    fn poll_lease(
        &self,
        lead: &Zone<M>,
        running: &mut Option<Running<M>>,
        duty: Duty,
        settings: &Settings,
        say: &Logger<'_>,
    ) {
        // A worker does not take the lease once a reload has replaced one of its zones. Its driver
        // would not see the hits of the workers that have replaced it.
        if running.is_none() && self.parts.iter().any(|part| part.zone.is_retired()) {
            return;
        }
        let now = tick_of(monotonic_now());
        let (is_holder, acquired) = lead.look_at_lease(self.me, self.pid, now);
        if acquired && settings.gossip_bind().is_some() {
            say(
                &Say::Notice("this worker runs gossip from now on"),
                "lease_acquired",
            );
        }
        if !is_holder {
            if running.is_some() {
                let text = "another worker runs gossip, since this one stood still for too long";
                say(&Say::Notice(text), "lease_lost");
                stop_driver(running);
            }
            return;
        }
        if let Some(current) = running {
            // The driver restarts if its duty has changed, or if its fence has ended, which means
            // that another worker had the lease in between.
            if !current.fence.has_ended() && current.duty == duty {
                return;
            }
            keeping_lease(lead, self.me, || stop_driver(running));
        }
        // After a reload, old workers relay hits to the new zones, and the last driver may have
        // announced the same hits. They are counted now: if peers returned them before the table
        // has them, they would count twice. spec: pmp-12
        if let Some(crate::leader::exact::Collect(collect)) = settings.exact.collect.get() {
            collect();
        }
        match keeping_lease(lead, self.me, || self.start(settings, duty)) {
            Ok(started) => *running = Some(started),
            Err(error) => {
                let text = format!("gossip could not start, next try soon: {error}");
                say(&Say::Failure(&text), "gossip_start_failed");
            }
        }
    }

    /// Starts a driver under the member's identity in the zone, with a higher session than the
    /// last.
    ///
    /// The identity (`kept`) is the node id, the *incarnation*, which names one run of the member's
    /// counts, and the clock's offset from monotonic time. The driver writes a corrected offset to
    /// every zone through `on_offset`, and operators' resets and flag changes through `control`.
    /// `hosting` gives its warnings the names of nginx's directives, and it compares the lookups in
    /// `attributes` with those of its peers. The server accepts no more workers once
    /// `is_superseded` holds, so that they wait for the next leader.
    fn start(&self, settings: &Settings, duty: Duty) -> Result<Running<M>, String> {
        // Without an address the driver binds no socket.
        let bind = settings.gossip_bind().unwrap_or(cluster::STANDALONE);
        let lead = &self.parts.first().ok_or("no zone")?.zone;
        let fence = Fence::new(lead);
        let kept = lead.kept();
        let session = kept.session.saturating_add(1);
        lead.raise_session(session);
        let remembered = previous_peers(lead);
        let inherited_peers = !remembered.is_empty();
        let zones: Vec<Arc<Zone<M>>> = self.parts.iter().map(|p| Arc::clone(&p.zone)).collect();
        let is_superseded = {
            let zones = zones.clone();
            move || zones.iter().any(|zone| zone.is_retired())
        };
        let parts = self.parts.iter();
        let named = parts.map(|part| (Arc::clone(&part.zone), part.control_ids.clone()));
        let mut cluster = Cluster {
            bind,
            self_addr: settings.member.discovery.self_addr,
            id: settings.member.gossip.cluster(),
            keys: settings.member.gossip.keys(),
            key_secret: settings.member.gossip.key_secret(),
            tunables: settings.tunables.clone(),
            peers: peers(settings, bind, remembered),
            node_id_seed: settings.seeds.node_id_seed.clone(),
            rng_seed: settings.seeds.rng_seed,
        };
        cluster.peers.former = former_peers(lead);
        if duty == Duty::Drain {
            vacate_port(&mut cluster);
        }
        let host = Host {
            node: kept.node,
            incarnation: kept.incarnation,
            session,
            persistence: state::persistence(settings, lead).map_err(|error| error.to_string())?,
            clock: Arc::new(ClusterClock::with_offset(kept.offset_ns)),
            on_offset: Some(Box::new(move |offset_ns| {
                for zone in &zones {
                    zone.set_offset(offset_ns);
                }
            })),
            control: standing(named.collect()),
        };
        let tables = Arc::new(fence.tables(&self.parts));
        let started = cluster.start(tables, &self.specs(), host);
        let (driver, _) = started.map_err(|error| error.to_string())?;
        driver.set_hosting(hosting(settings));
        driver.set_attributes(settings.attributes.clone());
        crate::memory::events::follow_resets(&driver);
        if let Some(bell) = BELL.get() {
            driver.listen_to(bell);
        }
        let server = server::start(&driver, &settings.exact, is_superseded);
        Ok(Running {
            server: server.map_err(|error| error.to_string())?,
            driver: Arc::new(driver),
            fence,
            duty,
            inherited_peers,
            posted_at: Monotonic::ZERO,
            is_settled: false,
        })
    }

    /// The rules of all zones, in order.
    fn specs(&self) -> TableSpecs {
        let mut specs = TableSpecs::default();
        for part in &self.parts {
            specs.pump.extend_from_slice(&part.subs);
            specs.limiters.extend_from_slice(&part.limiters);
            specs.names.extend_from_slice(&part.names);
        }
        specs
    }
}

/// Publishes the driver's latest snapshot if it is new. The driver takes one about every second,
/// and is asked for fresher ones only while it catches up or somebody reads them.
fn publish_status<M: Mem>(lead: &Zone<M>, running: &mut Running<M>) {
    let is_read = monotonic_now() < lead.status_read_at() + READERS_STAY_MS * 1_000_000;
    let snapshot = if is_read || !running.is_settled {
        running.driver.poll_snapshot()
    } else {
        running.driver.latest_snapshot()
    };
    // The next driver starts with the published peers, so an empty list must not replace them.
    if running.inherited_peers && snapshot.stats.peer_sets == 0 {
        return;
    }
    if running.posted_at != Monotonic::ZERO && snapshot.taken_at == running.posted_at {
        return;
    }
    running.is_settled = running.driver.is_caught_up();
    running.posted_at = snapshot.taken_at;
    // Readiness is kept in shared memory, so a new driver does not make the instance unready.
    let is_ready = lead.is_caught_up() || running.is_settled;
    // `post` calls this with ever fewer peers and bounds until the text fits. With 0, all that is
    // optional is left out.
    lead.post(|max| {
        let mut status = snapshot.status(max);
        if max > 0 {
            running.driver.complete_status(&mut status);
        }
        let mut state = serde_json::json!(status);
        // A rule's bound says by how much the cluster can exceed its limit.
        state["bounds"] = snapshot.packed_bounds(max);
        if max > 0
            && let Some(server) = &running.server
        {
            state["exact"] = server.owners.json();
        }
        state["ready"] = is_ready.into();
        state["taken_mono_ns"] = snapshot.taken_at.as_nanos().into();
        state
    });
    if is_ready {
        lead.set_caught_up();
    }
}

/// Stops the driver. Call it before releasing the lease, so that the next holder can bind the port.
/// Returns the driver, whose last save may still be running.
fn stop_driver<M: Mem>(running: &mut Option<Running<M>>) -> Option<Arc<DriverHandle>> {
    let running = running.take()?;
    if let Some(server) = &running.server {
        server.close();
    }
    running
        .driver
        .shutdown(Duration::from_millis(LEAVE_PATIENCE_MS));
    Some(running.driver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::board::Posted;
    use crate::memory::zone::{Kept, Layout};
    use futures_util::stream::StreamExt;
    use gabion_admit::Plan;
    use gabion_discovery::PeerSet;
    use gabion_rule::{Algorithm, CounterIdentity, Sliding};
    use gabion_table::{RawMem, Table};
    use std::cell::{Cell, RefCell};
    use std::net::SocketAddr;
    use std::time::Instant;

    pub(super) fn part(name: u8) -> Part<Arc<RawMem>> {
        let sub = SubSpec {
            identity: CounterIdentity([name; 16]),
            plan: Plan::new(&Algorithm::Window {
                limit: 5,
                window_ns: 1_000_000_000,
                bucket_ns: 1_000_000_000,
                sliding: Sliding::Live,
            }),
            cardinality: None,
        };
        let kept = Kept {
            incarnation: 11,
            node: 12,
            offset_ns: 0,
            secret: [0; 16],
            session: u32::from(name),
        };
        let memory = |bytes| Arc::new(RawMem::private(bytes).unwrap());
        let head = memory(Layout::full(1).words_before_table(0) * 8);
        let table = Table::format(memory(1 << 16), std::slice::from_ref(&sub)).unwrap();
        let limiter = LimiterSpec {
            short: sub.identity.short(),
            digest: 1,
            epoch_ns: sub.plan.epoch_ns(),
            live_epochs: sub.plan.live_epochs(),
            limit: 5,
            error_budget_ppm: 1_000,
        };
        Part {
            zone: Arc::new(Zone::format(head, table, Layout::full(1), &kept)),
            names: vec![format!("rule {name}")],
            subs: vec![sub],
            limiters: vec![limiter],
            control_ids: vec![Names::default()],
        }
    }

    #[test]
    fn a_panic_releases_the_lease_and_gossip_restarts() {
        let leader = Leader {
            parts: vec![part(3), part(8)],
            pid: 77,
            me: 5,
        };
        let mut settings = Settings::default();
        let place = gabion_rule::Place::new("nginx.conf", 1, 1);
        let applied = settings.apply("gabion_gossip_bind", &["127.0.0.1:0"], place);
        assert_eq!(applied, Ok(()));
        let stop = Stop::default();
        let logged = RefCell::new(Vec::new());
        let polls = Cell::new(0);
        let zone = Arc::clone(&leader.parts[0].zone);
        let began = Instant::now();
        let duty = || {
            polls.set(polls.get() + 1);
            if polls.get() == 2 {
                assert_eq!(zone.leader().0, 77, "it held the lease");
                panic!("planted by this test");
            }
            let posted = zone.board().read(zone.head());
            let again = matches!(posted, Posted::Text(text) if text.contains("\"session\":5"));
            if again || began.elapsed() > Duration::from_secs(90) {
                stop.ask();
            }
            Duty::Serve
        };
        let say = |what: &Say<'_>, _: &str| {
            logged.borrow_mut().push(match what {
                Say::Notice(text) => (*text).to_owned(),
                Say::Failure(text) => format!("failure: {text}"),
            });
        };
        leader.run(&settings, &stop, &duty, &say, &mut |_| false);
        let logged = logged.into_inner();
        let failed = logged.iter().filter(|line| line.starts_with("failure: "));
        assert_eq!(failed.count(), 1, "{logged:?}");
        let took = logged.iter().filter(|line| line.contains("runs gossip"));
        assert_eq!(took.count(), 2, "{logged:?}");
        assert_eq!(zone.kept().session, 5, "each driver has raised it from 3");
        assert_eq!(zone.leader().0, 0, "at the end the lease is given up");
    }
    #[test]
    fn the_next_worker_begins_with_the_peers_of_the_last_one() {
        let lead = part(3);
        let zone = &lead.zone;
        assert_eq!(
            previous_peers(zone),
            PeerSet::new(),
            "nothing was ever posted"
        );
        let post = |text: &str| assert!(zone.board().post(zone.head(), text));
        post("{");
        assert_eq!(previous_peers(zone), PeerSet::new(), "no state");
        post(
            r#"{"peers": [
                {"address": "10.0.0.2:7946", "configured": true, "up": false},
                {"address": "10.0.0.3:7946", "configured": false, "up": true},
                {"address": "[fd00::4]:7946", "configured": true, "up": true}]}"#,
        );
        let named: PeerSet = ["10.0.0.2:7946", "[fd00::4]:7946"]
            .map(|a| a.parse().unwrap())
            .into();
        assert_eq!(
            previous_peers(zone),
            named,
            "undiscovered peers reconnect by themselves"
        );

        // The peers file does not exist yet, but listed peers are still discovered.
        let mut settings = Settings::default();
        let place = gabion_rule::Place::new("nginx.conf", 1, 1);
        let gone = std::env::temp_dir().join(format!("gabion-none-{}", std::process::id()));
        let gone = gone.display().to_string();
        for (name, value) in [
            ("gabion_peers_file", &*gone),
            ("gabion_peers", "10.0.0.9:7946"),
        ] {
            assert_eq!(settings.apply(name, &[value], place.clone()), Ok(()));
        }
        let bind: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().unwrap();
        let all = runtime.block_on(async {
            let mut sets = peers(&settings, bind, named.clone()).discovery().peers();
            assert_eq!(sets.next().await, Some(named.clone()));
            sets.next().await
        });
        let listed: PeerSet = ["10.0.0.9:7946".parse().unwrap()].into();
        assert_eq!(all, Some(&named | &listed));
    }
}
