//! The `gabion_limit_req` directives: the syntax and arithmetic of nginx's `limit_req`.
//!
//! Each zone becomes one token bucket rule in a zone of its own. The rule has the largest burst
//! that any location uses, and each location passes its own burst when it charges the bucket. It is
//! replicated as precisely as the smallest burst needs.

use std::collections::BTreeMap;

use gabion::admit::headers::RuleText;
use gabion::admit::{Outcome, Verdict};
use gabion::rule::limits::{MAX_HITS_PER_SECOND, MAX_WINDOW_NS};
use gabion::rule::policy::yaml::nearest;
use gabion::rule::{Extensions, Place};

use crate::error::ConfError;
use crate::level::{severity, Severity};
use crate::limits::{ZONE_BYTES_MAX, ZONE_BYTES_MIN};
use crate::settings::{Settings, ZoneWords};
use crate::words::rule_words;

pub(crate) const ZONE_DIRECTIVE: &str = "gabion_limit_req_zone";
const LIMIT_DIRECTIVE: &str = "gabion_limit_req";
/// The directives of `http`, `server` and `location`.
pub(crate) const DIRECTIVES: &[&str] = &[
    LIMIT_DIRECTIVE,
    "gabion_limit_req_status",
    "gabion_limit_req_log_level",
    "gabion_limit_req_dry_run",
];
/// The domain of the zones' rules.
pub(crate) const DOMAIN: &str = "limit_req";

const MIN_SIZE: u64 = 32 << 10;
/// Added to each zone for its header, so that a small one holds as many keys as nginx's.
const OVERHEAD: u64 = ZONE_BYTES_MIN - MIN_SIZE;
/// nginx keeps rates and excess in thousandths of a request.
const MILLI: u64 = 1_000;
const SECOND_NS: u64 = 1_000_000_000;

/// One `gabion_limit_req_zone`.
pub(crate) struct Zone {
    key: String,
    size: u64,
    /// Thousandths of a request per second, rounded down as in nginx.
    rate: u64,
    is_local: bool,
    is_exact: bool,
    place: Place,
    /// The name of its rule: its own, unless a native rule or zone has that.
    rule: String,
}

impl Zone {
    /// Caps a burst at the deepest bucket of this rate.
    fn cap(&self, burst: u64) -> u32 {
        let depth = self.rate.saturating_mul(MAX_WINDOW_NS / SECOND_NS) / MILLI;
        u32::try_from(depth.min(burst.saturating_add(1))).unwrap_or(u32::MAX) - 1
    }
}

/// The zones of a configuration.
#[derive(Default)]
pub(crate) struct Zones {
    declared: BTreeMap<String, Zone>,
    /// A zone's use may precede its declaration.
    used: BTreeMap<String, Use>,
}

/// How locations use a zone.
struct Use {
    smallest_burst: u64,
    largest_burst: u64,
    first: Place,
}

impl Zones {
    /// Parses `KEY zone=NAME:SIZE rate=RATE [sync | local] [exact]`.
    pub(crate) fn declare(&mut self, args: &[&str], place: Place) -> Result<(), ConfError> {
        let bad = |value: &str, why: &str| ConfError::new(ZONE_DIRECTIVE, value, why);
        let syntax = "write KEY zone=NAME:SIZE rate=RATE [sync | local] [exact]";
        let usage = |value: &str| bad(value, syntax);
        let (key, options) = args.split_first().ok_or_else(|| usage(""))?;
        let (mut zone, mut rate, mut scope, mut is_exact) = (None, None, None, false);
        for &word in options {
            match word.split_once('=') {
                Some(("zone", text)) if zone.is_none() => {
                    let why = "write zone=NAME:SIZE in k or m, at least 32k, as in zone=api:10m";
                    zone = Some(parse_zone(text).ok_or_else(|| bad(word, why))?);
                }
                Some(("rate", text)) if rate.is_none() => {
                    let why = "write a positive whole number of r/s or r/m, such as rate=30r/m";
                    rate = Some(parse_rate(text).ok_or_else(|| bad(word, why))?);
                }
                None if matches!(word, "sync" | "local") && scope.is_none() => scope = Some(word),
                None if word == "exact" && !is_exact => is_exact = true,
                _ => return Err(usage(word)),
            }
        }
        let ((name, size), rate) = zone.zip(rate).ok_or_else(|| usage(&args.join(" ")))?;
        let is_local = scope == Some("local");
        if is_local && is_exact {
            let why = "it is local, so there are no members to share its limit; remove exact";
            return Err(bad(name, why));
        }
        let (key, rule) = ((*key).to_owned(), name.to_owned());
        match self.declared.insert(
            name.to_owned(),
            Zone {
                key,
                size,
                rate,
                is_local,
                is_exact,
                place,
                rule,
            },
        ) {
            Some(Zone { key, .. }) => Err(bad(
                name,
                &format!("it is already bound to key \"{key}\"; rename one zone"),
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn note_use(&mut self, limit: Limit, place: Place) {
        let used = self.used.entry(limit.zone).or_insert(Use {
            smallest_burst: u64::MAX,
            largest_burst: 0,
            first: place,
        });
        used.smallest_burst = limit.burst.min(used.smallest_burst);
        used.largest_burst = limit.burst.max(used.largest_burst);
    }

    /// Whether any zone is declared or used.
    pub(crate) fn is_mentioned(&self) -> bool {
        !self.declared.is_empty() || !self.used.is_empty()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> + Clone {
        self.declared.keys().map(String::as_str)
    }

    /// Adds a zone and a rule to `settings` for each declaration.
    pub(crate) fn add_to(&mut self, settings: &mut Settings) -> Result<(), ConfError> {
        let mut used = self.used.iter();
        if let Some((name, Use { first, .. })) =
            used.find(|used| !self.declared.contains_key(used.0))
        {
            let near = nearest(name, self.names());
            let near = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
            let why = format!("unknown zone at {first}; declare it with {ZONE_DIRECTIVE}{near}");
            return Err(ConfError::new(LIMIT_DIRECTIVE, format!("zone={name}"), why));
        }
        let rules = settings.rules.iter().map(|words| &words.spec.name);
        let rules = rules.chain(settings.file_rules.iter().map(|rule| &rule.name));
        for taken in rules.chain(settings.zones.iter().map(|zone| &zone.name)) {
            if let Some(zone) = self.declared.get_mut(taken) {
                zone.rule = format!("{DOMAIN}:{taken}");
            }
        }
        for (name, zone) in &self.declared {
            let used = self.used.get(name);
            let bursts = used.map_or([0; 2], |used| [used.smallest_burst, used.largest_burst]);
            let [least, depth] = bursts.map(|burst| zone.cap(burst) + 1);
            settings
                .sharing
                .least_bursts
                .insert(zone.rule.clone(), least);
            if zone.is_local {
                settings.sharing.local_zones.insert(zone.rule.clone());
            }
            let mut extensions = Extensions::default();
            extensions.exact = zone.is_exact;
            (settings.attributes).set_extensions(DOMAIN, &zone.rule, extensions);
            let rate = format!("rate={}.{:03}r/s", zone.rate / MILLI, zone.rate % MILLI);
            // Zone names and keys allow more than the native syntax, so they are set afterwards.
            let words = ["name", "$key", &rate, &format!("burst={depth}")];
            let mut rule = rule_words(&words, zone.place.clone())?;
            rule.spec.name.clone_from(&zone.rule);
            rule.spec.limiter = Some(name.clone());
            rule.spec.domain = Some(DOMAIN.to_owned());
            rule.bindings[0].template.clone_from(&zone.key);
            rule.zone = Some(zone.rule.clone());
            settings.rules.push(rule);
            settings.named.rules.insert(zone.rule.clone());
            settings.zones.push(ZoneWords {
                name: zone.rule.clone(),
                bytes: zone.size + OVERHEAD,
            });
        }
        Ok(())
    }

    /// Completes a limit from its zone. `rules` has the index of each rule by name.
    pub(crate) fn resolve(&self, limit: &Limit, rules: &BTreeMap<String, usize>) -> Option<Bucket> {
        let zone = self.declared.get(&limit.zone)?;
        let (burst, largest) = (
            zone.cap(limit.burst),
            zone.cap(self.used.get(&limit.zone)?.largest_burst),
        );
        let fill_s = (u64::from(burst + 1) * MILLI).div_ceil(zone.rate);
        Some(Bucket {
            zone: limit.zone.clone(),
            rule: u16::try_from(*rules.get(&zone.rule)?).ok()?,
            burst,
            depth: (burst < largest).then_some(burst + 1),
            text: RuleText::named(&limit.zone, fill_s * SECOND_NS),
            delay: limit.delay.saturating_mul(MILLI),
            rate: zone.rate,
        })
    }

    /// Refuses a reload that changes a zone's key but not its size, as nginx does.
    pub(crate) fn check_reload(&self, previous: &Zones) -> Result<(), ConfError> {
        for (name, zone) in &self.declared {
            let old = previous.declared.get(name);
            if let Some(old) = old.filter(|old| old.size == zone.size && old.key != zone.key) {
                let why = format!(
                    "it uses the \"{}\" key while previously it used the \"{}\" key; rename the \
                     zone at {}, or restart nginx",
                    zone.key, old.key, zone.place
                );
                return Err(ConfError::new(ZONE_DIRECTIVE, name, why));
            }
        }
        Ok(())
    }
}

/// A positive number as nginx reads it: digits only.
fn positive(text: &str) -> Option<u64> {
    let number = text
        .parse::<i64>()
        .ok()
        .filter(|n| *n > 0 && !text.starts_with('+'));
    number.map(i64::unsigned_abs)
}

fn parse_zone(text: &str) -> Option<(&str, u64)> {
    let (name, size) = text.split_once(':')?;
    let size = match (size.strip_suffix(['k', 'K']), size.strip_suffix(['m', 'M'])) {
        (Some(kilobytes), _) => positive(kilobytes)?.checked_mul(1 << 10)?,
        (_, Some(megabytes)) => positive(megabytes)?.checked_mul(1 << 20)?,
        _ => positive(size)?,
    };
    (!name.is_empty() && (MIN_SIZE..ZONE_BYTES_MAX).contains(&size)).then_some((name, size))
}

fn parse_rate(text: &str) -> Option<u64> {
    let (requests, seconds) = match text.strip_suffix("r/m") {
        Some(requests) => (requests, 60),
        None => (text.strip_suffix("r/s").unwrap_or(text), 1),
    };
    Some((positive(requests)?.saturating_mul(MILLI) / seconds).min(MAX_HITS_PER_SECOND * MILLI))
}

/// One `gabion_limit_req`.
#[derive(Clone, Default)]
pub(crate) struct Limit {
    zone: String,
    burst: u64,
    delay: u64,
}

impl Limit {
    fn parse(args: &[&str]) -> Result<Limit, ConfError> {
        let bad = |value: &str, why: &str| ConfError::new(LIMIT_DIRECTIVE, value, why);
        let usage = "write zone=NAME [burst=N] [nodelay | delay=N]";
        let mut limit = Limit::default();
        for &word in args {
            let why = "write a positive whole number, or leave the parameter out";
            let number = |text| positive(text).ok_or_else(|| bad(word, why));
            match word.split_once('=') {
                Some(("zone", name)) => name.clone_into(&mut limit.zone),
                Some(("burst", text)) => limit.burst = number(text)?,
                Some(("delay", text)) => limit.delay = number(text)?,
                None if word == "nodelay" => limit.delay = u64::MAX,
                _ => return Err(bad(word, usage)),
            }
        }
        match limit.zone.is_empty() || args.len() > 3 {
            true => Err(bad(&args.join(" "), usage)),
            false => Ok(limit),
        }
    }
}

/// The directives of one configuration level.
#[derive(Clone, Default)]
pub(crate) struct Level {
    pub(crate) limits: Vec<Limit>,
    status: Option<u16>,
    log_level: Option<Severity>,
    dry_run: Option<bool>,
}

impl Level {
    /// Applies one of [`DIRECTIVES`].
    pub(crate) fn apply(&mut self, name: &str, args: &[&str]) -> Result<(), ConfError> {
        let bad = |why: &str| ConfError::new(name, args.join(" "), why);
        let value = args.join(" ").to_ascii_lowercase();
        let is_duplicate = match name {
            LIMIT_DIRECTIVE => {
                let limit = Limit::parse(args)?;
                let is_duplicate = self.limits.iter().any(|other| other.zone == limit.zone);
                self.limits.push(limit);
                is_duplicate
            }
            "gabion_limit_req_status" => match positive(&value).map(u16::try_from) {
                Some(Ok(status @ 400..=599)) => self.status.replace(status).is_some(),
                _ => return Err(bad("write a status between 400 and 599")),
            },
            "gabion_limit_req_log_level" => match severity(&value) {
                Ok(level) => self.log_level.replace(level).is_some(),
                Err(_) => return Err(bad("write info, notice, warn or error")),
            },
            _ if value == "on" || value == "off" => self.dry_run.replace(value == "on").is_some(),
            _ => return Err(bad("write on or off")),
        };
        match is_duplicate {
            true => Err(bad("it is duplicate at this level; keep one of the two")),
            false => Ok(()),
        }
    }

    pub(crate) fn inherit(&mut self, above: &Level) {
        if self.limits.is_empty() {
            self.limits.clone_from(&above.limits);
        }
        self.status = self.status.or(above.status);
        self.log_level = self.log_level.or(above.log_level);
        self.dry_run = self.dry_run.or(above.dry_run);
    }

    pub(crate) fn status(&self) -> u16 {
        self.status.unwrap_or(503)
    }

    pub(crate) fn severity(&self) -> Severity {
        self.log_level.unwrap_or(Severity::Error)
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.dry_run == Some(true)
    }
}

/// A zone's bucket as one location uses it.
pub(crate) struct Bucket {
    pub(crate) zone: String,
    /// The index of its rule in the catalog.
    pub(crate) rule: u16,
    burst: u32,
    /// The burst plus the first request, if that is less than the rule's depth.
    pub(crate) depth: Option<u32>,
    pub(crate) text: RuleText,
    /// The excess that is not delayed, in thousandths.
    delay: u64,
    rate: u64,
}

impl Bucket {
    /// The requests ahead of this one, in thousandths.
    pub(crate) fn excess(&self, verdict: &Verdict) -> u64 {
        let (whole, rest_ns) = match (verdict.outcome, verdict.reading.used) {
            (Outcome::Denied, _) => (u64::from(self.burst), verdict.retry_after_ns),
            (_, 0 | 1) => return 0,
            // `used` includes this request and one that has partly drained.
            (_, used) => (used - 2, verdict.reading.reset_ns),
        };
        whole * MILLI + rest_ns.saturating_mul(self.rate) / SECOND_NS
    }

    /// How long until a request with this excess would fit the burst; `None` if it does.
    pub(crate) fn wait_ns(&self, excess: u64) -> Option<u64> {
        let over = excess.saturating_sub(u64::from(self.burst) * MILLI);
        (over > 0).then(|| over.saturating_mul(SECOND_NS) / self.rate)
    }

    /// How long an admitted request waits.
    pub(crate) fn delay_ms(&self, excess: u64) -> u64 {
        match excess.checked_sub(self.delay) {
            Some(queued @ 1..) => queued * 1_000 / self.rate,
            _ => 0,
        }
    }
}
