//! `gabiond usage`: what one key, or every key of a lookup, has used.

use gabion::internal::usage_csv;
use serde_json::Value;

use super::client::query;
use super::top::{format_uptime, list, text};
use super::{columns, Member};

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
        let mut attempts = (0..ATTEMPTS).map(|_| self.read());
        let output = attempts.find_map(Result::transpose);
        let output = output.ok_or("the lookup keeps changing while it is read; try again")??;
        Ok(match (self.csv, self.json) {
            (true, _) => usage_csv::header() + &output.text,
            (_, true) => format!("{{\"usage\":[{}\n]}}\n", output.text.trim_end_matches(',')),
            _ => {
                let header = [
                    "DOMAIN", "RULE", "USED", "LIMIT", "RESET IN", "VALUE", "KEY",
                ];
                columns::table(header, &output.rows)
            }
        })
    }

    /// Reads all pages; `None` if they are not of one version of the lookup.
    fn read(&self) -> Result<Option<Output>, String> {
        let mut output = Output::default();
        let mut digest = None;
        let mut offset = Some(0);
        while let Some(from) = offset {
            let mut pairs = vec![
                ("rule", self.rule.clone()),
                ("domain", self.domain.clone()),
                ("lookup", self.lookup.clone()),
                ("offset", Some(from.to_string())),
            ];
            let entries = self.entries.iter().chain(&self.key);
            pairs.extend(entries.map(|entry| ("entry", Some(entry.clone()))));
            let page = self.member.json(&query("usage", pairs));
            let page = page.map_err(|error| error.to_string())?;
            if *digest.get_or_insert_with(|| page["digest"].clone()) != page["digest"] {
                return Ok(None);
            }
            let rows = list(&page, "/usage").iter();
            match (self.csv, self.json) {
                (true, _) => output.text += &usage_csv::rows(&page),
                (_, true) => output.text.extend(rows.map(|row| format!("\n{row},"))),
                _ => output.rows.extend(rows.map(cells)),
            }
            offset = page["next_offset"].as_u64();
        }
        Ok(Some(output))
    }
}

fn cells(row: &Value) -> [String; 7] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let number = |name: &str| row[name].as_u64().map(|number| number.to_string());
    let state = row["state"].as_str().map(str::to_owned);
    let unlimited = (row["unlimited"] == true).then(|| "unlimited".to_owned());
    [
        text(row, "/domain").to_string(),
        text(row, "/rule").to_string(),
        or_dash(number("used")),
        or_dash(state.or(number("limit")).or(unlimited)),
        or_dash(row["reset_s"].as_u64().map(|s| format_uptime(s * 1_000))),
        or_dash(row["value"].as_str().map(str::to_owned)),
        text(row, "/key").to_string(),
    ]
}
