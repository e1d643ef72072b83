//! Parses the text of one lookup, and checks its entries against one policy. spec: lkp-5
//!
//! The same text can be good for one policy and bad for another, since the rules decide what a
//! value must be: a limit, a tier, a price, or anything at all.

use gabion_observe::masking::masked_message;
use gabion_rule::RuleTable;
use gabion_rule::lists::{Followed, Snapshot, Source, is_only_tested};
use gabion_rule::network::Prefixes;
use gabion_rule::own_limits::Checker;

use super::directory::hash;
use super::text::{self, Account, Format, Parsed};

/// The result for a text without errors.
pub(super) struct Reading {
    pub(super) entries: Snapshot,
    /// The notes and warnings about how it was read.
    pub(super) account: Account,
}

/// Why a text is refused.
pub(super) struct Refusal {
    pub(super) why: String,
    /// The good rows of a text that has bad ones, if they are at least `min_keys` and the text
    /// looks like a list. A lookup without a complete list uses them. spec: lkp-6
    pub(super) good_rows: Option<Box<Snapshot>>,
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Refusal {
            why,
            good_rows: None,
        }
    }
}

/// The settings with which one lookup reads its source.
pub(super) struct Reader {
    source: Source,
    format: Format,
}

impl Reader {
    pub(super) fn new(rules: &RuleTable, lookup: Followed<'_>) -> Reader {
        let attributes = rules.attributes().attributes();
        // The definition of the attribute that is looked up, if the policy derives it.
        let from = attributes
            .scope_of_inputs(lookup.attribute)
            .named(lookup.from());
        // If the keys are clients' addresses, the parser needs their prefix lengths, to warn about
        // keys that can never match. These two built-in attributes are whole addresses.
        let prefixes = match from.and_then(|input| Prefixes::of(&input.derivation)) {
            None if ["peer", "remote_address"].contains(&lookup.from()) => Some(Prefixes::WHOLE),
            prefixes => prefixes,
        };
        let source = lookup.source.clone();
        let format = Format {
            name: lookup.name.to_owned(),
            from: lookup.from().to_owned(),
            column: source.column.clone(),
            key_column: source.key_column.clone(),
            entries: source.entries.clone(),
            has_networks: lookup.list.has_networks,
            // If the policy only asks whether a key is listed, a row needs no value.
            is_only_tested: is_only_tested(rules.rules(), attributes, lookup.attribute),
            prefixes,
            checker: Checker::of_table(rules, lookup.attribute),
        };
        Reader { source, format }
    }

    pub(super) fn name(&self) -> &str {
        &self.format.name
    }

    /// A hash that is the same for readers which give the same result for every text. Processes
    /// share parsed entries on disk only if it matches. It includes the release, since another
    /// release may parse differently.
    pub(super) fn fingerprint(&self) -> u64 {
        let Source {
            min_keys,
            max_bytes,
            ..
        } = self.source;
        let release = env!("CARGO_PKG_VERSION");
        hash([format!("{release} {min_keys} {max_bytes} {:?}", self.format).as_bytes()])
    }

    /// Whether the policy can use every value.
    ///
    /// It is for entries that were parsed under another policy, and found on disk.
    pub(super) fn passes(&self, entries: &Snapshot) -> bool {
        let mut values = entries.values();
        values.all(|value| self.format.checker.check(value).is_ok())
    }

    /// Puts the source's name before a message, and masks the result, since a URL or a bad line can
    /// hold a credential.
    pub(super) fn about_source(&self, why: &str) -> String {
        masked_message(&format!("{}: {why}", self.source.shown()))
    }

    /// Parses a text, and hashes its keys under a new random secret, so that a client cannot find a
    /// key that passes for a listed one.
    ///
    /// # Errors
    /// The text has a bad row, or fewer keys than `min_keys`.
    pub(super) fn read(&self, text: &[u8]) -> Result<Reading, Refusal> {
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|why| format!("no source of randomness: {why}"))?;
        let parsed = text::parse(text, &self.format, secret);
        let Parsed {
            entries,
            row_error,
            is_plausible,
            account,
        } = parsed;
        let count = entries.count();
        let least = self.source.min_keys;
        if let Some(row_error) = row_error {
            let why = masked_message(&format!("{}{row_error}", self.source.shown()));
            let good_rows = (is_plausible && count >= least.max(1)).then(|| Box::new(entries));
            return Err(Refusal { why, good_rows });
        }
        let mut why = match count {
            _ if count >= least => return Ok(Reading { entries, account }),
            0 => "it has no keys; set min_keys: 0 if it may be empty".to_owned(),
            _ => format!("it has {count} keys, and min_keys is {least}"),
        };
        // The remarks often explain why keys are missing, such as rows without a value.
        for remark in account.warnings.iter().chain(&account.notes) {
            why = format!("{why}; {remark}");
        }
        Err(self.about_source(&why).into())
    }
}
