//! The directives that mirror nginx's own `limit_req` and `limit_conn`: zones, limits and levels.
//!
//! Each declared zone becomes an ordinary rule in a zone of its own, so that it is replicated like
//! any other rule. nginx lets each level give one zone a different burst or number of connections.
//! The rule has the largest of them, and each level passes its own with every request.
//!
//! A site migrates by adding the prefix `gabion_`, so syntax and defaults follow nginx's.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::config::{PaceWord, QueueConfig};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::queue::Queue;
use gabion_rule::{DurationText, Place, RuleConfig};

use crate::config::error::{ConfError, did_you_mean};
use crate::config::level::{Severity, severity};
use crate::config::limit_req::{self, Rate};
use crate::config::settings::{Settings, ZoneWords};
use crate::config::words::{check_fair_by, rule_words};
use crate::limits::{ZONE_BYTES_MAX, ZONE_BYTES_MIN};

/// The smallest zone that these directives accept.
const MIN_SIZE: u64 = 32 << 10;
/// Added to each zone for its header, so that a small one holds as many keys as nginx's.
const OVERHEAD: u64 = ZONE_BYTES_MIN - MIN_SIZE;

/// The module of nginx that some directives mirror.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    /// `limit_req`, which limits the rate of requests.
    Req,
    /// `limit_conn`, which limits the connections that are being served.
    Conn,
}

impl Family {
    pub(crate) const ALL: [Family; 2] = [Family::Req, Family::Conn];

    /// The module's name, which is also the domain of the zones' rules.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Family::Req => "limit_req",
            Family::Conn => "limit_conn",
        }
    }

    pub(crate) const fn zone_directive(self) -> &'static str {
        match self {
            Family::Req => "gabion_limit_req_zone",
            Family::Conn => "gabion_limit_conn_zone",
        }
    }

    /// The directive that applies a zone.
    pub(crate) const fn limit_directive(self) -> &'static str {
        let [limit, ..] = self.directives();
        limit
    }

    /// The directives of any level: the limit, its log level, its dry run and its status.
    pub(crate) const fn directives(self) -> &'static [&'static str; 4] {
        match self {
            Family::Req => &[
                "gabion_limit_req",
                "gabion_limit_req_log_level",
                "gabion_limit_req_dry_run",
                "gabion_limit_req_status",
            ],
            Family::Conn => &[
                "gabion_limit_conn",
                "gabion_limit_conn_log_level",
                "gabion_limit_conn_dry_run",
                "gabion_limit_conn_status",
            ],
        }
    }

    /// The family whose zones have their rules in this domain.
    pub(crate) fn of_domain(domain: &str) -> Option<Family> {
        Family::ALL
            .into_iter()
            .find(|family| family.name() == domain)
    }

    /// The family of a directive.
    pub(crate) fn of(name: &str) -> Option<Family> {
        Family::ALL
            .into_iter()
            .find(|family| family.zone_directive() == name || family.directives().contains(&name))
    }
}

/// One `gabion_limit_req_zone` or `gabion_limit_conn_zone`.
pub(crate) struct Zone {
    /// The key as it was written, with nginx variables.
    key: String,
    /// In bytes.
    size: u64,
    /// `None` in a zone of connections.
    pub(crate) rate: Option<Rate>,
    /// Whether it counts on this instance alone. `sync` only spells out the default.
    is_local: bool,
    /// The options that nginx lacks, for the zone's rule: `exact`, `ban` and `ban_after`.
    options: RuleConfig,
    place: Place,
    /// The name of the zone's rule, once that is added. It is the zone's name, with the family as a
    /// prefix if another rule or zone has the plain name.
    pub(crate) rule: Option<String>,
}

impl Zone {
    /// Parses the arguments of [`Zones::declare`], and returns the zone with its name.
    fn parse<'a>(
        family: Family,
        args: &[&'a str],
        place: Place,
    ) -> Result<(&'a str, Zone), ConfError> {
        let directive = family.zone_directive();
        let needs_rate = family == Family::Req;
        let usage = match family {
            Family::Req => {
                "write KEY zone=NAME:SIZE rate=RATE [sync | local] [exact] [ban=TIME [ban_after=N]]"
            }
            Family::Conn => "write KEY zone=NAME:SIZE [sync | local] [exact]",
        };
        let Some((key, options)) = args.split_first() else {
            return Err(ConfError::new(directive, "", usage));
        };
        let mut zone = None;
        let mut rate = None;
        let mut scope = None;
        let mut config = RuleConfig::default();
        for &word in options {
            let bad = |why: &str| ConfError::new(directive, word, why);
            match word.split_once('=') {
                Some(("zone", text)) if zone.is_none() => {
                    let why = "write zone=NAME:SIZE in k or m, at least 32k, as in zone=api:10m";
                    zone = Some(parse_zone(text).ok_or_else(|| bad(why))?);
                }
                Some(("rate", text)) if needs_rate && rate.is_none() => {
                    let why = "write a positive whole number of r/s or r/m, such as rate=30r/m";
                    rate = Some(Rate::parse(text).ok_or_else(|| bad(why))?);
                }
                None if matches!(word, "sync" | "local") && scope.is_none() => scope = Some(word),
                None if word == "exact" && config.pace.is_none() => {
                    config.pace = Some(PaceWord::Exact)
                }
                Some((key @ ("ban" | "ban_after"), text)) if needs_rate => {
                    let option = RuleConfig::from_options(&[(key, text)])
                        .map_err(|error| bad(&error.message))?;
                    config.ban = option.ban.or(config.ban);
                    config.ban_after = option.ban_after.or(config.ban_after);
                }
                _ => return Err(bad(usage)),
            }
        }
        let (name, size) = match zone {
            Some(zone) if rate.is_some() == needs_rate => zone,
            _ => return Err(ConfError::new(directive, args.join(" "), usage)),
        };
        let zone = Zone {
            key: (*key).to_owned(),
            size,
            rate,
            is_local: scope == Some("local"),
            options: config,
            place,
            rule: None,
        };
        Ok((name, zone))
    }

    /// Gives the zone's rule the options of the zone, and the queue of the levels that use it.
    fn add_options(&self, used: Option<&Use>, config: &mut RuleConfig) {
        // A zone behaves as in nginx, where no request waits for another instance.
        config.pace = Some(self.options.pace.unwrap_or(PaceWord::Fast));
        config.ban = self.options.ban;
        config.ban_after = self.options.ban_after;
        if let Some(Use {
            queue: Some(queue),
            fair_by,
            ..
        }) = used
        {
            config.queue = Some(QueueConfig::Size(queue.size));
            config.queue_timeout = Some(DurationText(queue.timeout_ns));
            config.queue_fair_by.clone_from(fair_by);
        }
    }

    /// Refuses options that contradict each other.
    fn check(&self) -> Result<(), &'static str> {
        if self.options.ban_after.is_some() && self.options.ban.is_none() {
            return Err("ban_after needs the length of the ban; add ban=TIME");
        }
        if self.is_local && self.options.pace.is_some() {
            return Err("it is local, so there are no members to share its limit; remove exact");
        }
        Ok(())
    }
}

/// How levels use a zone.
pub(crate) struct Use {
    /// Every burst, or number of connections, that a level gives the zone.
    sizes: BTreeSet<u64>,
    /// The largest of `sizes`, which becomes the rule's own limit.
    pub(crate) largest: u64,
    /// The largest queue.
    queue: Option<Queue>,
    /// The first `queue_fair_by=`, whose values take turns in the queue.
    fair_by: Option<String>,
    /// Where the zone was first used, for the error if it is never declared.
    first: Place,
}

/// The zones of one family.
pub(crate) struct Zones {
    family: Family,
    pub(crate) declared: BTreeMap<String, Zone>,
    /// A zone's use may precede its declaration.
    pub(crate) used: BTreeMap<String, Use>,
}

impl Zones {
    pub(crate) fn new(family: Family) -> Self {
        Zones {
            family,
            declared: BTreeMap::new(),
            used: BTreeMap::new(),
        }
    }

    /// Parses `KEY zone=NAME:SIZE [rate=RATE] [sync | local] [exact] [ban=TIME [ban_after=N]]`.
    pub(crate) fn declare(&mut self, args: &[&str], place: Place) -> Result<(), ConfError> {
        let directive = self.family.zone_directive();
        let (name, zone) = Zone::parse(self.family, args, place)?;
        zone.check()
            .map_err(|why| ConfError::new(directive, name, why))?;
        if let Some(Zone { key, .. }) = self.declared.insert(name.to_owned(), zone) {
            let why = format!("it is already bound to key \"{key}\"; rename one zone");
            return Err(ConfError::new(directive, name, why));
        }
        Ok(())
    }

    /// Records that a level applies a zone. The zone gets one rule, so all of its uses are merged.
    pub(crate) fn note_use(&mut self, limit: Limit, place: Place) {
        let used = self.used.entry(limit.zone).or_insert(Use {
            sizes: BTreeSet::new(),
            largest: 0,
            queue: None,
            fair_by: None,
            first: place,
        });
        used.sizes.insert(limit.size);
        used.largest = limit.size.max(used.largest);
        used.fair_by = used.fair_by.take().or(limit.fair_by);
        let queues = used.queue.into_iter().chain(limit.queue);
        used.queue = queues.max_by_key(|queue| (queue.size, queue.timeout_ns));
    }

    /// Whether any zone is declared or used.
    pub(crate) fn is_mentioned(&self) -> bool {
        !self.declared.is_empty() || !self.used.is_empty()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> + Clone {
        self.declared.keys().map(String::as_str)
    }

    /// The sum of the zones' sizes.
    pub(crate) fn bytes(&self) -> u64 {
        self.declared.values().map(|zone| zone.size).sum()
    }

    /// Refuses a limit whose zone is not declared.
    fn check_declared(&self) -> Result<(), ConfError> {
        for (name, Use { first, .. }) in &self.used {
            if self.declared.contains_key(name) {
                continue;
            }
            let near = did_you_mean(nearest(name, self.names()));
            let why = format!(
                "unknown zone at {first}; declare it with {}{near}",
                self.family.zone_directive()
            );
            return Err(ConfError::new(
                self.family.limit_directive(),
                format!("zone={name}"),
                why,
            ));
        }
        Ok(())
    }

    /// Adds a zone and a rule to `settings` for each new declaration.
    ///
    /// A zone with a rate becomes a token bucket. Its *depth* is the burst plus one, since nginx's
    /// burst counts only the requests beyond the first. `Rate::cap` lowers a burst that would take
    /// too long to refill. A zone of connections becomes a rule with `concurrency`.
    ///
    /// `settings.sharing` also gets the depth or number that each level uses, and the smallest
    /// depth, for which replication must be precise enough.
    pub(crate) fn add_to(&mut self, settings: &mut Settings) -> Result<(), ConfError> {
        self.check_declared()?;
        let domain = self.family.name();
        let rules = settings.rules.iter().map(|words| &words.config.name);
        let rules = rules.chain(settings.file_rules.iter().map(|rule| &rule.name));
        let taken = rules.chain(settings.zones.iter().map(|zone| &zone.name));
        let taken = Vec::from_iter(
            taken
                .filter(|name| self.declared.contains_key(*name))
                .cloned(),
        );
        for (name, zone) in &mut self.declared {
            // This runs at the end of both `http` and `stream`, so the zone may have its rule.
            if zone.rule.is_some() {
                continue;
            }
            // `id` names the rule and its zone. A native rule or zone, or the other family, may
            // have taken the plain name.
            let id = if taken.contains(name) {
                format!("{domain}:{name}")
            } else {
                name.clone()
            };
            let used = self.used.get(name);
            let sizes = used.into_iter().flat_map(|used| &used.sizes);
            let limits = BTreeSet::from_iter(sizes.map(|size| match zone.rate {
                Some(rate) => rate.cap(*size) + 1,
                None => u32::try_from(*size).unwrap_or(u32::MAX),
            }));
            let largest = used.map_or(0, |used| used.largest);
            let mut words = vec!["name".to_owned(), "$key".to_owned()];
            match zone.rate {
                Some(rate) => {
                    let depth = limits.first().copied().unwrap_or(1);
                    settings.sharing.least_bursts.insert(id.clone(), depth);
                    words.extend(rate.options(largest));
                }
                None => words.push(format!("concurrency={}", largest.max(1))),
            }
            settings.sharing.location_limits.insert(id.clone(), limits);
            if zone.is_local {
                settings.sharing.local_zones.insert(id.clone());
            }
            // Zone names and keys allow more than the syntax of `gabion_limit_rule`. So the rule is
            // parsed with the placeholders `name` and `$key`, which are replaced afterwards.
            let words = Vec::from_iter(words.iter().map(String::as_str));
            let mut rule = rule_words(&words, zone.place.clone())?;
            zone.add_options(used, &mut rule.config);
            rule.config.name.clone_from(&id);
            rule.config.limiter = Some(name.clone());
            rule.config.domain = Some(domain.to_owned());
            rule.bindings[0].template.clone_from(&zone.key);
            rule.zone = Some(id.clone());
            rule.is_prefixed_zone = true;
            settings.rules.push(rule);
            settings.named.rules.insert(id.clone());
            // A zone of connections needs only the minimum here, since its keys are in the separate
            // memory for slots.
            let bytes = OVERHEAD + zone.rate.map_or(MIN_SIZE, |_| zone.size);
            zone.rule = Some(id.clone());
            settings.zones.push(ZoneWords { name: id, bytes });
            settings.sharing.derived += 1;
        }
        Ok(())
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
                return Err(ConfError::new(self.family.zone_directive(), name, why));
            }
        }
        Ok(())
    }
}

/// A positive number as nginx reads it: digits only.
pub(crate) fn positive(text: &str) -> Option<u64> {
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

/// One `gabion_limit_req` or `gabion_limit_conn`.
#[derive(Clone, Default)]
pub(crate) struct Limit {
    pub(crate) zone: String,
    /// The burst, or the number of connections.
    pub(crate) size: u64,
    /// How many excess requests pass without a delay. `nodelay` is `u64::MAX`.
    ///
    /// Only `gabion_limit_req` has it.
    pub(crate) delay: u64,
    /// How many requests may wait for a connection, and for how long. Only `gabion_limit_conn` has
    /// it.
    pub(crate) queue: Option<Queue>,
    /// The template of `queue_fair_by=`.
    pub(crate) fair_by: Option<String>,
}

impl Limit {
    /// Parses `ZONE NUMBER [queue=N [queue_timeout=TIME] [queue_fair_by=$VARIABLE]]`.
    fn of_connections(args: &[&str]) -> Result<Limit, ConfError> {
        let directive = Family::Conn.limit_directive();
        let all = args.join(" ");
        let usage = "write the zone's name and a number of connections from 1 to 65535, then \
                     optionally queue=N, queue_timeout=TIME and queue_fair_by=$VARIABLE";
        let [zone, size, options @ ..] = args else {
            return Err(ConfError::new(directive, all, usage));
        };
        let size = positive(size).filter(|size| *size <= 65_535);
        let mut given: Vec<(&str, &str)> = Vec::new();
        for word in options {
            match word.split_once('=') {
                Some((key @ ("queue" | "queue_timeout" | "queue_fair_by"), text))
                    if given.iter().all(|(earlier, _)| *earlier != key) =>
                {
                    check_fair_by(directive, word)?;
                    given.push((key, text));
                }
                _ => return Err(ConfError::new(directive, all, usage)),
            }
        }
        let config = RuleConfig::from_options(&given)
            .map_err(|error| ConfError::new(directive, &all, error.message))?;
        let queue = config
            .queue()
            .map_err(|error| ConfError::new(directive, &all, error.to_string()))?;
        Ok(Limit {
            zone: (*zone).to_owned(),
            size: size.ok_or_else(|| ConfError::new(directive, all, usage))?,
            delay: 0,
            queue,
            fair_by: queue.and(config.queue_fair_by),
        })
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
    /// Applies one of [`Family::directives`].
    pub(crate) fn apply(
        &mut self,
        family: Family,
        name: &str,
        args: &[&str],
    ) -> Result<(), ConfError> {
        let bad = |why: &str| ConfError::new(name, args.join(" "), why);
        let value = args.join(" ").to_ascii_lowercase();
        // What follows the name of the limit directive tells the four apart. The last two arms are
        // for `_dry_run`.
        let is_duplicate = match name.trim_start_matches(family.limit_directive()) {
            "" => {
                let limit = match family {
                    Family::Req => limit_req::parse_limit(args)?,
                    Family::Conn => Limit::of_connections(args)?,
                };
                let is_duplicate = self.limits.iter().any(|other| other.zone == limit.zone);
                self.limits.push(limit);
                is_duplicate
            }
            "_status" => match positive(&value).map(u16::try_from) {
                Some(Ok(status @ 400..=599)) => self.status.replace(status).is_some(),
                _ => return Err(bad("write a status between 400 and 599")),
            },
            "_log_level" => match severity(&value) {
                Ok(level) => self.log_level.replace(level).is_some(),
                Err(_) => return Err(bad("write info, notice, warn or error")),
            },
            _ if value == "on" || value == "off" => self.dry_run.replace(value == "on").is_some(),
            _ => return Err(bad("write on or off")),
        };
        if is_duplicate {
            return Err(bad("it is duplicate at this level; keep one of the two"));
        }
        Ok(())
    }

    /// As in nginx, a level with any limit of its own inherits none, but each setting is inherited
    /// separately.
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
