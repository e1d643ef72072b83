//! `gabiond replay`: runs access logs through the decision pipeline, on the logs' own clock, and
//! reports what one limiter with these rules would have denied. It contacts no member.
//!
//! `policy` loads the rules, and `log` yields the logs' requests in time order. `decide` runs each
//! request through the pipeline and fills a `report`, which `text` or `html` renders. With
//! `--suggest`, `suggest` first searches for a rate and a burst. Data that grows with the logs goes
//! to temporary files.

use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use gabion_rule::{ClusterTime, parse_duration_ns};

mod advice;
mod balancers;
mod clients;
mod decide;
mod html;
mod limits;
mod log;
mod policy;
mod progress;
mod report;
mod show;
mod spool;
mod suggest;
mod table;
mod text;

use balancers::Balancers;
use decide::Decider;
use log::{Attributes, Binding, Logs, is_built_in};
use policy::{OneRule, Policy};
use progress::Progress;
use report::Report;
use spool::Spool;
use suggest::Arrivals;

/// Run access logs through a policy or one rule.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("rules").required(true).multiple(true))]
pub(crate) struct Replay {
    /// Access logs (plain, gzip or zstd) or directories of logs, in any order. The default, or `-`,
    /// is standard input.
    #[arg(value_name = "LOG")]
    logs: Vec<PathBuf>,
    /// Replay the rules of this policy or configuration.
    #[arg(long, visible_alias = "policy", value_name = "FILE", group = "rules")]
    #[arg(conflicts_with_all = ["key", "rate", "burst", "suggest", "spare"])]
    config: Option<PathBuf>,
    /// The domain to replay, where the policy has several.
    #[arg(long, conflicts_with_all = ["rate", "suggest"])]
    domain: Option<String>,
    /// The attributes that identify a client, such as client_ip, user, path or a field's name.
    #[arg(
        long,
        value_name = "ATTRIBUTE",
        value_delimiter = ',',
        default_value = "client_ip"
    )]
    key: Vec<String>,
    /// Replay one rule with this rate, such as 10r/s or 600r/m.
    #[arg(long, group = "rules")]
    rate: Option<String>,
    /// Make the rule a token bucket of this capacity, instead of a fixed window.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    burst: Option<u32>,
    /// Find and replay the smallest rate and burst that never deny most clients. A given --rate or
    /// --burst is kept.
    #[arg(long, group = "rules")]
    suggest: bool,
    /// The percentage of clients that a suggestion never denies, by default 99.9%.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    spare: Option<f64>,
    /// An nginx log_format string or directive. Without it, the usual formats of web servers,
    /// proxies and cloud load balancers are recognised.
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// Read an attribute, or the time, from this variable or JSON key.
    #[arg(long, value_name = "ATTRIBUTE=FIELD", value_parser = binding)]
    bind: Vec<Binding>,
    /// How far out of order a log's lines may be.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration_ns)]
    reorder: u64,
    /// Space the requests of a whole-second timestamp evenly over that second.
    #[arg(long)]
    spread: bool,
    /// How many of each rule's most denied clients to list.
    #[arg(long, value_name = "N", default_value_t = 10)]
    top: usize,
    /// Also write the report to this file, as a self-contained page with plots.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn percent(text: &str) -> Result<f64, &'static str> {
    // Without a percent sign, 0.99 could also be a fraction.
    let least = if text.ends_with('%') { 0.0 } else { 1.0 };
    let percent = text.trim_end_matches('%').trim().parse().ok();
    let percent = percent.filter(|percent| *percent > least && *percent <= 100.0);
    percent.ok_or("write a percentage up to 100, such as 99.9%")
}

fn binding(text: &str) -> Result<Binding, &'static str> {
    let (name, field) = text
        .split_once('=')
        .ok_or("write it like user=http_x_user")?;
    Ok(Binding {
        attribute: name.to_owned(),
        field: field.trim_start_matches('$').to_owned(),
    })
}

fn duration_ns(text: &str) -> Result<u64, String> {
    parse_duration_ns("reorder", text).map_err(|error| error.to_string())
}

/// Refuses to overwrite anything but an HTML page. In `--html *.log`, where the page's name was
/// forgotten, the option would take the first log.
fn check_page_path(path: &Path) -> Result<(), String> {
    let doctype = html::DOCTYPE.as_bytes();
    let mut start = Vec::new();
    if path.is_file()
        && let Ok(file) = std::fs::File::open(path)
    {
        let _ = file.take(doctype.len() as u64).read_to_end(&mut start);
    }
    let directory = path.parent().filter(|parent| !parent.is_empty());
    let problem = if !directory.is_none_or(Path::is_dir) {
        "its directory does not exist"
    } else if !start.is_empty() && !start.eq_ignore_ascii_case(doctype) {
        "it exists and is not a page"
    } else {
        return Ok(());
    };
    Err(format!(
        "--html {}: {problem}; name another file",
        path.display()
    ))
}

impl Replay {
    /// Replays the logs and returns the report to print.
    pub(crate) fn run(mut self) -> Result<String, String> {
        if self.spare.is_some() && !self.suggest {
            return Err("--spare needs --suggest".to_owned());
        }
        if self.suggest && self.rate.is_some() && self.burst.is_some() {
            return Err("--suggest has nothing to find; leave out --rate or --burst".to_owned());
        }
        if self.logs.is_empty() {
            if std::io::stdin().is_terminal() {
                return Err("name the access logs, or pipe one in".to_owned());
            }
            self.logs.push("-".into());
        }
        if let Some(path) = &self.html {
            check_page_path(path)?;
        }
        for key in &mut self.key {
            *key = key.trim().trim_start_matches('$').to_owned();
        }
        let report = self.report(&mut Progress::new())?;
        // Options describe only one rule. If that has decided nothing, the logs lack its key, and
        // the error quotes a line to show which fields they have.
        if self.config.is_none() && !report.rules[0].replayed {
            let files = report.input.files.iter().filter(|file| file.requests > 0);
            let mut lines = files.flat_map(|file| &file.first_line);
            let line = lines.next().map_or("", String::as_str);
            let keys = self.key.join(",");
            let why = report.rules[0].notes.join("; ");
            return Err(format!("--key {keys}: {why}. The first line is\n  {line}"));
        }
        if let Some(path) = &self.html {
            let written = std::fs::write(path, html::page(&report));
            written.map_err(|error| format!("--html {}: {error}", path.display()))?;
        }
        if self.json {
            return Ok(serde_json::to_string_pretty(&report).map_err(|e| e.to_string())? + "\n");
        }
        Ok(report.text())
    }

    /// Loads the rules, opens the logs and replays them.
    ///
    /// `--bind` says from which field of the log an attribute is read. `Balancers` watches the
    /// clients' addresses, and warns if they seem to be those of proxies.
    fn report(&self, progress: &mut Progress) -> Result<Report, String> {
        let rule = OneRule {
            keys: &self.key,
            bindings: &self.bind,
            has_nginx_names: self.log_format.as_ref().is_some_and(|f| !is_built_in(f)),
            // With `--suggest`, the defaults are placeholders that let the keys be computed.
            rate: self.rate.as_deref().unwrap_or("1r/s").replace(' ', ""),
            burst: self.burst.or(self.suggest.then_some(1)),
        };
        let mut policy = match &self.config {
            Some(path) => Policy::load(path, self.domain.as_deref())?,
            None => rule.policy()?,
        };
        policy.bindings.clone_from(&self.bind);
        for Binding {
            attribute: name, ..
        } in &self.bind
        {
            if name != "time" && !policy.attributes.contains(name) {
                let read = policy.attributes.join(", ");
                return Err(format!("--bind {name}: these rules read only time, {read}"));
            }
        }
        let attributes = Attributes::new(&policy.attributes, &self.bind);
        let logs = Logs::open(
            &self.logs,
            attributes,
            policy.client_from(),
            self.log_format.as_deref(),
            self.spread,
        )?;
        if self.suggest {
            return self.suggestion(rule, &policy, logs, progress);
        }
        let mut decider = Decider::new(&policy)?;
        let mut balancers = Balancers::new(&policy);
        let input = logs.read(self.reorder, progress, |now, record| {
            balancers.add(record);
            decider.decide(now, record)
        })?;
        let mut report = decider.finish(input, self.top)?;
        // The warning names the key to bind. `--key` has a default, which means nothing with a
        // policy.
        let keys = if self.config.is_some() {
            &[]
        } else {
            rule.keys
        };
        report.notes.extend(balancers.note(&policy, keys));
        Ok(report)
    }

    /// Searches for the rate and the burst that `rule` lacks, and then replays the logs with the
    /// completed rule. `policy` has placeholder values for those, and only serves to compute each
    /// request's key.
    fn suggestion(
        &self,
        mut rule: OneRule<'_>,
        policy: &Policy,
        logs: Logs,
        progress: &mut Progress,
    ) -> Result<Report, String> {
        let mut balancers = Balancers::new(policy);
        let mut arrivals = Arrivals::new(self.spare.unwrap_or(99.9))?;
        // The logs may be a pipe, so the records are kept for the replay after the search.
        let mut requests = Spool::new()?;
        let input = logs.read(self.reorder, progress, |now, record| {
            balancers.add(record);
            arrivals.add(policy, now, record)?;
            requests.push([now.as_nanos()], record)
        })?;
        if input.skipped.lost_requests(input.requests()).is_some() {
            let notes = input.notes.join("\n  ");
            return Err(format!(
                "--suggest: too much of the logs is missing for a safe limit\n  {notes}"
            ));
        }
        // Removes the placeholder, so that the search sees whether the user has given a burst.
        rule.burst = self.burst;
        let given = self.rate.is_some().then_some(policy.written[0].rate);
        let mut suggestion = arrivals.suggest(&mut rule, given, progress)?;
        // Doubts are reasons to distrust the suggestion, which are printed with it.
        let proxies = balancers.note(policy, rule.keys);
        let doubts = [proxies.clone(), input.skipped.lost_lines(input.requests())];
        suggestion.doubts.extend(doubts.into_iter().flatten());
        let policy = rule.policy()?;
        let mut done = 0u64;
        let mut decider = Decider::new(&policy)?;
        requests.read(|[nanos], record| {
            done += 1;
            if done % limits::BATCH_LINES as u64 == 0 {
                progress.show(format_args!("replayed {done} requests"));
            }
            decider.decide(ClusterTime::from_nanos(nanos), record)
        })?;
        let mut report = decider.finish(input, self.top)?;
        report.notes.extend(proxies);
        report.suggestion = Some(suggestion);
        Ok(report)
    }
}
