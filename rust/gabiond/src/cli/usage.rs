//! `gabiond usage`: what one key, or every key of a lookup, has used.

use gabion::internal::admin::reply::{KeyUsage, UsagePage};
use gabion::internal::admin::Route;
use gabion::internal::usage_csv;

use super::client::Query;
use super::columns::{duration, or_dash, table};
use super::Member;

/// How often a listing starts again because its lookup has changed meanwhile.
const ATTEMPTS: usize = 3;

#[derive(Debug, clap::Args)]
pub(super) struct Usage {
    /// The rule. With --lookup, all that count by its keys unless one is named.
    #[arg(required_unless_present = "lookup")]
    rule: Option<String>,
    /// The key: its value, or KEY=VALUE.
    #[arg(conflicts_with = "entries", required_unless_present_any = ["entries", "lookup"])]
    key: Option<String>,
    /// Every key of this lookup.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "entries"])]
    lookup: Option<String>,
    /// Only in this domain.
    #[arg(long)]
    domain: Option<String>,
    /// One attribute of the key or of its limit; repeat the option for each.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    /// Print CSV.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: Member,
}

/// What has been read so far, in the form that will be printed.
#[derive(Default)]
struct Output {
    text: String,
    rows: Vec<[String; 7]>,
}

impl Usage {
    pub(super) fn run(self) -> Result<String, String> {
        for _ in 0..ATTEMPTS {
            if let Some(output) = self.read()? {
                return Ok(self.finish(&output));
            }
        }
        Err("the lookup keeps changing while it is read; try again".to_owned())
    }

    fn finish(&self, output: &Output) -> String {
        if self.csv {
            usage_csv::header() + &output.text
        } else if self.json {
            format!("{{\"usage\":[{}\n]}}\n", output.text.trim_end_matches(','))
        } else {
            let header = [
                "DOMAIN", "RULE", "USED", "LIMIT", "RESET IN", "VALUE", "KEY",
            ];
            table(header, &output.rows)
        }
    }

    /// Reads all pages; `None` if they are not of one version of the lookup.
    fn read(&self) -> Result<Option<Output>, String> {
        let mut output = Output::default();
        let mut first_digest = None;
        let mut next_offset = Some(0);
        while let Some(offset) = next_offset {
            let query = Query::new(Route::Usage)
                .with("rule", &self.rule)
                .with("domain", &self.domain)
                .with("lookup", &self.lookup)
                .with("offset", [offset])
                .with("entry", self.entries.iter().chain(&self.key));
            let (page, json): (UsagePage, _) = self.member.read_with_json(query)?;
            if *first_digest.get_or_insert_with(|| page.digest.clone()) != page.digest {
                return Ok(None);
            }
            if self.csv {
                output.text += &usage_csv::rows(&page.usage);
            } else if self.json {
                let rows = json["usage"].as_array().into_iter().flatten();
                output.text.extend(rows.map(|row| format!("\n{row},")));
            } else {
                output.rows.extend(page.usage.into_iter().map(cells));
            }
            next_offset = page.next_offset.flatten();
        }
        Ok(Some(output))
    }
}

fn cells(row: KeyUsage) -> [String; 7] {
    let limit = match (row.state, row.limit) {
        (Some(state), _) => state,
        (None, None) if row.unlimited => "unlimited".to_owned(),
        (None, limit) => or_dash(limit),
    };
    [
        row.domain,
        row.rule,
        row.used.to_string(),
        limit,
        or_dash(row.reset_s.map(duration)),
        or_dash(row.value),
        row.key,
    ]
}
