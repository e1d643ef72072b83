//! `gabiond reset`: clears the counters of a limiter or of one key, and lifts their bans.

use std::fmt::Write as _;

use super::client::query;
use super::{confirm, Member};

#[derive(Debug, clap::Args)]
pub(super) struct Reset {
    /// The limiter: a rule's `limiter`, or its name where it has none.
    limiter: String,
    /// Reset only this key, as `denied`, `top` or /keys shows it.
    #[arg(conflicts_with = "entries")]
    key: Option<String>,
    /// Only in this domain, where several domains have a limiter of this name.
    #[arg(long)]
    domain: Option<String>,
    /// Reset one descriptor's counter, on every member; repeat the option for each of
    /// its entries.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    /// With a limiter like override:minute: the override's requests per unit, to also reset what
    /// release 0.2 has counted.
    #[arg(long, value_name = "N", requires = "entries", requires = "domain")]
    requests: Option<u32>,
    /// Reset a whole limiter at once. Otherwise a terminal has five seconds to decline.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    member: Member,
}

const RESET_USAGE: &str =
    "usage: gabiond reset LIMITER [--domain DOMAIN] [KEY | --entry KEY=VALUE...]
       gabiond reset override:UNIT --domain DOMAIN --entry KEY=VALUE...";

impl Reset {
    pub(super) fn run(self) -> Result<String, String> {
        let entries = Vec::from_iter(self.entries.iter().chain(&self.key));
        if entries.is_empty() && !self.yes {
            let effect = format!(
                "This resets every key of {} on every member, and ends its bans and exemptions.",
                self.limiter
            );
            if confirm::is_declined(&effect) {
                return Err("nothing was reset".to_owned());
            }
        }
        let mut pairs = vec![
            ("limiter", Some(self.limiter.clone())),
            ("domain", self.domain.clone()),
            ("requests", self.requests.map(|n| n.to_string())),
        ];
        pairs.extend(entries.into_iter().map(|e| ("entry", Some(e.clone()))));
        let reply = self.member.command(&query("reset", pairs), RESET_USAGE)?;
        let mut text = String::new();
        for counter in reply["counters"].as_array().into_iter().flatten() {
            let word = |name: &str| counter[name].as_str().unwrap_or("?").to_owned();
            let (domain, rule) = (word("domain"), word("rule"));
            let ban = (counter["was_banned"] == true).then_some(", and its ban lifted");
            let (result, ban) = (word("result"), ban.unwrap_or_default());
            let _ = writeln!(text, "{rule} of domain {domain}: {result}{ban}");
        }
        text += reply["message"].as_str().unwrap_or("done");
        match reply["found"] == false {
            true => Err(text),
            false => Ok(text + "\n"),
        }
    }
}
