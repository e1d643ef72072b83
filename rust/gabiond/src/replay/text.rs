//! Renders a replay's report for a terminal. The HTML page uses the same sentences and table cells.

use std::cmp::Reverse;

use gabion_rule::DurationText;

use super::clients::Client;
use super::limits::SECOND_NS;
use super::report::{Report, RuleReport};
use super::show::{count, number, share};
use super::suggest::Suggestion;

pub(super) const COLUMNS: [&str; 6] = [
    "Denied",
    "Requests",
    "Peak",
    "First denial",
    "Last denial",
    "Client",
];

pub(super) fn cells(client: &Client) -> [String; 6] {
    [
        number(client.denied),
        number(client.requests),
        if client.peak > 0 {
            number(client.peak)
        } else {
            "-".to_owned()
        },
        client.first_denial.to_string(),
        client.last_denial.to_string(),
        match client.bans {
            0 => client.client.clone(),
            bans => format!("{} ({})", client.client, count(bans, "ban")),
        },
    ]
}

fn row(cells: [String; 6]) -> String {
    let [denied, requests, peak, first, last, client] = cells;
    format!("  {denied:>10} {requests:>10} {peak:>10}  {first:20}  {last:20}  {client}")
}

fn notes(notes: &[String]) -> impl Iterator<Item = String> + '_ {
    notes.iter().map(|note| format!("Note: {note}"))
}

impl Report {
    pub(super) fn interval(&self) -> DurationText {
        DurationText(self.interval_s * SECOND_NS)
    }

    pub(super) fn summary(&self) -> Vec<String> {
        let Self { from, to, .. } = self;
        let files = &self.input.files;
        let mut formats = Vec::from_iter(files.iter().filter_map(|file| file.format));
        formats.sort_unstable();
        formats.dedup();
        let formats = formats.join(", ");
        let logs = count(files.len() as u64, "log");
        let read = format!("Read {logs} (format: {formats}) from {from} to {to}");
        let mut denied = format!("Denied {}", share(self.denied, self.requests, "request"));
        let missing = self.rules.iter().filter(|rule| !rule.replayed).count() as u64;
        if missing > 0 {
            denied += &format!(", leaving out {} (see below)", count(missing, "rule"));
        }
        let mut lines = vec![read, denied];
        lines.extend(notes(&self.notes));
        lines
    }

    pub(super) fn summary_of(&self, rule: &RuleReport) -> Vec<String> {
        if !rule.replayed {
            let summary = "Not replayed: it could decide none of these requests".to_owned();
            return [summary].into_iter().chain(notes(&rule.notes)).collect();
        }
        let requests = share(rule.denied, rule.requests, "request");
        let clients = share(rule.clients_denied, rule.clients, "client");
        let mut lines = vec![format!("Denied {requests} and {clients}")];
        // `min_by_key` with `Reverse` takes the earliest of equal intervals; `max_by_key` would
        // take the latest.
        let worst = rule
            .timeline
            .iter()
            .min_by_key(|interval| Reverse(interval.denied));
        if let (Some(first), Some(last), Some(worst)) = (rule.first_denial, rule.last_denial, worst)
        {
            let most = number(worst.denied);
            let interval = self.interval();
            let start = worst.start;
            lines.push(format!("First at {first}, last at {last}"));
            lines.push(format!("Most in the {interval} from {start}: {most}"));
        }
        if rule.bans > 0 {
            let clients = share(rule.clients_banned, rule.clients, "client");
            lines.push(format!(
                "Banned {clients}, with {}",
                count(rule.bans, "ban")
            ));
        }
        lines.extend(notes(&rule.notes));
        lines
    }

    pub(super) fn text(&self) -> String {
        let mut lines = self.summary();
        for rule in &self.rules {
            lines.push(format!("\nRule {}", rule.rule));
            lines.extend(self.summary_of(rule).iter().map(|line| format!("  {line}")));
            if !rule.top_clients.is_empty() {
                lines.push(row(COLUMNS.map(str::to_owned)));
                lines.extend(rule.top_clients.iter().map(cells).map(row));
            }
        }
        if let Some(suggestion) = &self.suggestion {
            lines.push(format!("\n{}", suggestion.summary()));
            for (title, text) in suggestion.dry_run.titled() {
                lines.push(format!("\n# {title}\n{}", text.trim_end()));
            }
        }
        lines.join("\n") + "\n"
    }
}

impl Suggestion {
    pub(super) fn summary(&self) -> String {
        let limit = format!("Suggested: rate {}, burst {}", self.rate, self.burst);
        let percent = self.spare_percent;
        match &self.doubts[..] {
            [] => format!("{limit}, which spares at least {percent}% of clients"),
            doubts => format!(
                "{limit}, but do not rely on it: {}",
                doubts.join("; also, ")
            ),
        }
    }
}
