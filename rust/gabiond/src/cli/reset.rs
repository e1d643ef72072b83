//! `gabiond reset`: clears the counters of a limiter or of one key, and lifts their bans.
//!
//! The command goes to the admin API of one running member, which spreads it to the cluster.

use std::fmt::Write as _;

use gabion_admin::api::routes::Route;
use gabion_admin::reply::{KeyReset, LimiterReset};

use super::client::Query;
use super::{Member, confirm};

#[derive(Debug, clap::Args)]
pub(super) struct Reset {
    /// The name of the rule. If the rule sets `limiter`, give that name.
    limiter: String,
    /// Reset only this key, such as user=alice. Without a key or --entry, all keys are reset.
    #[arg(conflicts_with = "entries")]
    key: Option<String>,
    /// The rule's domain, if several domains have a rule of this name.
    #[arg(long)]
    domain: Option<String>,
    /// One attribute of a key that has several. Repeat the option for each.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    /// For a limit that Envoy sends, such as override:minute: its requests per unit, which finds
    /// the counts that release 0.2 has stored.
    #[arg(long, value_name = "N", requires = "entries", requires = "domain")]
    requests: Option<u32>,
    /// Reset all keys at once. Otherwise, on a terminal, you have five seconds to cancel.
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
        let query = Query::new(Route::Reset)
            .with("limiter", [&self.limiter])
            .with("domain", &self.domain)
            .with("requests", self.requests)
            .with("entry", &entries);
        if entries.is_empty() {
            let reply: LimiterReset = self.member.command(query, RESET_USAGE)?;
            return Ok(reply.message + "\n");
        }
        let reply: KeyReset = self.member.command(query, RESET_USAGE)?;
        let mut text = String::new();
        for counter in &reply.counters {
            let ban = if counter.was_banned {
                ", and its ban lifted"
            } else {
                ""
            };
            let _ = writeln!(
                text,
                "{} of domain {}: {}{ban}",
                counter.rule, counter.domain, counter.result
            );
        }
        text += &reply.message;
        // The text is printed either way, but a reset that found no such key exits with 1.
        if reply.found {
            Ok(text + "\n")
        } else {
            Err(text)
        }
    }
}
