//! Follows a plan: carries out each operation between requests, and then waits for agreement.

mod agreement;
mod traffic;

use std::time::{Duration, Instant};

use gabion_envoy_e2e::doors::Programs;
use gabion_envoy_e2e::{AnyError, PATIENCE};
use gabion_testkit::wait::poll;

use crate::operations::background::{Background, Mode};
use crate::operations::client::{Client, timed};
use crate::operations::cluster::{Build, Cluster, GABIONDS, MEMBERS, NGINXES, serves};
use crate::operations::ledger::Entry;
use crate::operations::plan::{Operation, Plan, Random, Route, Step};
use crate::operations::policy::{MARKER, Rule, STREAM, Source, initial_rules};
use traffic::{KEYS, TRACESTATE_MIN_BYTES};

const ALL: [usize; 4] = [0, 1, 2, 3];

pub(crate) struct Run {
    background: Background,
    client: Client,
    cluster: Cluster,
    rules: Vec<Rule>,
    /// Starts with the entries of `MARKER` and `STREAM`.
    entries: Vec<Entry>,
    random: Random,
    sends_tracestate: bool,
    /// Requests that were compared: denied, and admitted.
    verdicts: [u64; 2],
    steps: Vec<String>,
    /// Each request's entry and answer.
    requests: Vec<(usize, String)>,
}

impl Run {
    pub(crate) fn start(
        programs: Programs,
        build: &Build,
        tenants: u64,
        seed: u64,
        start_s: u64,
    ) -> Result<Self, AnyError> {
        let rules = initial_rules(tenants, start_s);
        let mut entries = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            match rule.source {
                Source::Tenant => entries.push(Entry::new(index, rule.name.clone())),
                _ if [MARKER, STREAM].contains(&index) => {
                    entries.push(Entry::new(
                        index,
                        crate::operations::background::KEY.to_owned(),
                    ));
                }
                _ => entries.extend(KEYS.map(|(key, _)| Entry::new(index, key.to_owned()))),
            }
        }
        let cluster = Cluster::new(programs, build, &rules, start_s)?;
        Ok(Self {
            background: Background::start(cluster.client()?),
            client: cluster.client()?,
            cluster,
            rules,
            entries,
            random: Random(!seed),
            sends_tracestate: false,
            verdicts: [0; 2],
            steps: Vec::new(),
            requests: Vec::new(),
        })
    }

    pub(crate) fn follow(&mut self, plan: &Plan) -> Result<(), AnyError> {
        let start = Instant::now();
        self.start_members(&ALL)?;
        self.exchange_markers()?;
        self.first_requests()?;
        self.agree(false)?;
        for step in &plan.0 {
            let line = format!("{:5.1} s  {}", start.elapsed().as_secs_f64(), step.text);
            println!("{line}");
            self.steps.push(line);
            self.step(step)?;
        }
        self.steps.push("the last requests".to_owned());
        for member in GABIONDS {
            self.verify_informed(member, usize::MAX)?;
        }
        self.last_requests()?;
        if self.sends_tracestate {
            let exported = || self.cluster.control_plane.largest_export_bytes();
            poll(PATIENCE, || {
                (exported() > TRACESTATE_MIN_BYTES).then_some(())
            })
            .ok_or("the collector has received no span with a long tracestate")?;
        }
        let [denied, admitted] = self.verdicts;
        let seconds = start.elapsed().as_secs();
        println!("{admitted} admitted and {denied} denied as by an ideal limiter, in {seconds} s");
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Result<(), AnyError> {
        for operation in &step.operations {
            // A replaced member's last hits reach its peers only if the machine is fast enough.
            if !matches!(operation, Operation::Replace(_)) {
                self.some_requests()?;
            }
            self.operate(operation)?;
            for hit in self.background.pause()? {
                let entry = &mut self.entries[STREAM];
                entry.informed = [false; 4];
                match hit.is_certain {
                    true => entry.counter.record(hit.during),
                    false => entry.counter.record_uncertain(hit.during),
                }
            }
        }
        let is_traffic = |op: &_| matches!(op, Operation::Requests | Operation::Burst);
        self.agree(step.operations.iter().all(is_traffic))
    }

    fn operate(&mut self, operation: &Operation) -> Result<(), AnyError> {
        match operation {
            Operation::Requests => Ok(()),
            Operation::Tracestate => {
                self.sends_tracestate = true;
                Ok(())
            }
            Operation::Sweep => self.sweep(),
            Operation::Burst => self.burst(Duration::from_secs(5)),
            Operation::AddRule(route) => self.add(*route, Source::Files),
            Operation::AddDomain => self.add(Route::File, Source::Xds),
            Operation::ReloadNginx => self.reload_nginx(true),
            Operation::Refund(names) => self.refund(&self.select(names)?),
            Operation::ResetKeys(names) => self.reset(names, false),
            Operation::ResetLimiters(names) => self.reset(names, true),
            Operation::Raise(route, names) => self.retune(*route, names, |hits| hits * 2),
            Operation::Lower(route, names) => self.retune(*route, names, |hits| hits.div_ceil(2)),
            Operation::Remove(route, names) => self.set_present(*route, names, false),
            Operation::Restore(route, names) => self.set_present(*route, names, true),
            Operation::Restart(member) => self.restart(&[*member], |_| Ok(())),
            Operation::FullRestart => self.restart(&ALL, |_| Ok(())),
            Operation::Replace(member) => self.replace(*member),
            Operation::Upgrade(member) => self.change_build(*member, Cluster::upgrade),
            Operation::RollBack(member) => self.change_build(*member, Cluster::roll_back),
        }
    }

    /// The indexes of the rules with these names.
    fn select(&self, names: &[String]) -> Result<Vec<usize>, AnyError> {
        let mut selected = Vec::new();
        for name in names {
            let before = selected.len();
            selected.extend((0..self.rules.len()).filter(|&i| self.rules[i].group() == name));
            if selected.len() == before {
                return Err(format!("the plan names an unknown rule, {name}").into());
            }
        }
        Ok(selected)
    }

    fn add(&mut self, route: Route, source: Source) -> Result<(), AnyError> {
        let index = self.rules.len();
        let rule = Rule::yearly(&format!("added-{index}"), source, 100);
        self.rules.push(rule);
        self.reload(route, &[index], true)
    }

    fn retune(
        &mut self,
        route: Route,
        names: &[String],
        new: fn(u32) -> u32,
    ) -> Result<(), AnyError> {
        let changed = self.select(names)?;
        for &index in &changed {
            self.rules[index].hits = new(self.rules[index].hits);
        }
        let (result, during) = timed(&self.client.clock.clone(), || {
            self.reload(route, &changed, false)
        });
        for &index in &changed {
            self.rules[index].adopt_rate(during.clone());
        }
        result?;
        ALL.into_iter().try_for_each(|member| self.probe(member))
    }

    fn set_present(
        &mut self,
        route: Route,
        names: &[String],
        present: bool,
    ) -> Result<(), AnyError> {
        let changed = self.select(names)?;
        for &index in &changed {
            self.rules[index].present = present;
        }
        self.reload(route, &changed, true)
    }

    /// Brings changed rules to all members. With `probes`, each gets requests right afterwards.
    fn reload(&mut self, route: Route, changed: &[usize], probes: bool) -> Result<(), AnyError> {
        let has_xds = changed.iter().any(|&index| self.rules[index].is_xds());
        let has_files = changed.iter().any(|&index| !self.rules[index].is_xds());
        self.background.set(&ALL, Mode::Steady);
        if has_xds {
            self.cluster.control_plane.publish(&self.rules);
        }
        if has_files {
            self.cluster.begin_reload(route, &self.rules)?;
        }
        for member in GABIONDS {
            self.cluster.wait_reloaded(member)?;
            if probes {
                self.probe(member)?;
            }
        }
        if has_files {
            self.reload_nginx(probes)?;
        }
        Ok(())
    }

    fn reload_nginx(&mut self, probes: bool) -> Result<(), AnyError> {
        for member in NGINXES {
            self.background.set(&ALL, Mode::Steady);
            self.background.set(&[member], Mode::Changing);
            self.cluster.reload_nginx(member, &self.rules)?;
            if probes {
                self.probe(member)?;
            }
        }
        Ok(())
    }

    /// Resets whole limiters, or their two busiest keys.
    fn reset(&mut self, names: &[String], whole: bool) -> Result<(), AnyError> {
        for index in self.select(names)? {
            let (rule, entries) = (&self.rules[index], 0..self.entries.len());
            let path = format!("/reset?limiter={}&domain={}", rule.name, rule.domain);
            let entry_name = rule.descriptor_key().to_owned();
            let entries: Vec<_> = entries.filter(|&i| self.entries[i].rule == index).collect();
            if whole {
                let member = self.choose_member(index, [true; 4]).unwrap();
                self.client.admin(member, "POST", &path)?;
                entries.into_iter().for_each(|i| self.entries[i].reset());
                continue;
            }
            for i in entries.into_iter().take(2) {
                // A member forgives only the hits that it has heard of.
                let Some(member) = self.choose_member(index, self.entries[i].informed) else {
                    return Err("the plan resets a key before any member is informed".into());
                };
                let path = format!("{path}&entry={entry_name}={}", self.entries[i].key);
                self.client.admin(member, "POST", &path)?;
                self.entries[i].reset();
            }
        }
        Ok(())
    }

    fn replace(&mut self, member: usize) -> Result<(), AnyError> {
        // Peers may lack the last hits of a rule that is away, since no check can show them.
        for entry in &mut self.entries {
            let rule = &self.rules[entry.rule];
            let is_behind = |other| serves(other, rule) && !entry.informed[other];
            entry.informed[member] = !ALL.into_iter().any(is_behind);
        }
        self.restart(&[member], |cluster| cluster.delete_state(member))
    }

    fn change_build(
        &mut self,
        member: usize,
        change: fn(&mut Cluster, usize),
    ) -> Result<(), AnyError> {
        for entry in &mut self.entries {
            entry.informed[member] &= !self.rules[entry.rule].refills();
        }
        self.restart(&[member], |cluster| {
            change(cluster, member);
            Ok(())
        })
    }

    /// Stops `members`, calls `meanwhile` and starts them again, while the others serve.
    fn restart(
        &mut self,
        members: &[usize],
        meanwhile: impl FnOnce(&mut Cluster) -> Result<(), AnyError>,
    ) -> Result<(), AnyError> {
        self.background.set(&ALL, Mode::Steady);
        self.background.set(members, Mode::Off);
        members
            .iter()
            .try_for_each(|&member| self.cluster.stop(member))?;
        meanwhile(&mut self.cluster)?;
        // An nginx that starts without a rule has its counts only shortly after it returns.
        // spec: ret-4
        for entry in &mut self.entries {
            for &member in members.iter().filter(|member| NGINXES.contains(member)) {
                entry.informed[member] &= self.rules[entry.rule].present;
            }
        }
        self.start_members(members)?;
        members.iter().try_for_each(|&member| self.probe(member))
    }

    fn start_members(&mut self, members: &[usize]) -> Result<(), AnyError> {
        for &member in members {
            self.cluster.start(member, &self.rules)?;
        }
        members
            .iter()
            .try_for_each(|&member| self.cluster.wait_ready(member))
    }

    /// One of the `candidates` that serves a rule.
    fn choose_member(&mut self, rule: usize, candidates: [bool; 4]) -> Option<usize> {
        let first = self.random.below(MEMBERS.len());
        let mut members = ALL.into_iter().cycle().skip(first).take(MEMBERS.len());
        members.find(|&member| candidates[member] && serves(member, &self.rules[rule]))
    }

    /// Ends the run, and returns the logs and the steps so far.
    pub(crate) fn describe_failure(&mut self) -> String {
        let _ = self.background.pause();
        format!(
            "\n{}--- steps so far\n{}",
            self.cluster.abandon(),
            self.steps.join("\n")
        )
    }
}
