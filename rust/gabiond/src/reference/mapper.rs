//! Maps dotted statistic names to names with labels, as statsd_exporter's `mappings` do.
//!
//! envoyproxy/ratelimit derives its Prometheus metrics and DogStatsD tags in this way. With the
//! default mappings, for example:
//!
//! ```text
//! ratelimit.service.rate_limit.edge.user.over_limit
//! ratelimit_service_rate_limit_over_limit{domain="edge",key1="user"}
//! ```

use std::collections::BTreeMap;
use std::sync::LazyLock;

use gabion_rule::policy::yaml::{self, Node};
use gabion_rule::policy::{MapReader, PolicyError, Problems};
use regex::{Captures, Regex};

pub(super) type Labels = BTreeMap<String, String>;

/// A pattern, and the name and labels of the statistics that match it.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    pattern: Regex,
    /// Whether the pattern was written as a glob. Those are tried before regular expressions.
    is_glob: bool,
    /// `Some(true)` matches only counters, `Some(false)` only timers, and `None` both.
    counters: Option<bool>,
    name: String,
    labels: Labels,
    /// Whether matching statistics are left out.
    pub(super) drop: bool,
    /// The factor for each value.
    pub(super) scale: f64,
    /// The upper bounds of a timer's histogram; empty for the default ones.
    pub(super) buckets: Vec<f64>,
}

impl Mapping {
    /// `name` and the label values may refer to groups of `pattern` as `$1` or `${1}`.
    pub(super) fn new(pattern: &str, name: &str, labels: Labels) -> Result<Self, regex::Error> {
        Ok(Self {
            pattern: Regex::new(pattern)?,
            is_glob: false,
            counters: None,
            name: braced(name),
            labels: labels
                .into_iter()
                .map(|(name, value)| (name, braced(&value)))
                .collect(),
            drop: false,
            scale: 1.0,
            buckets: Vec::new(),
        })
    }
}

/// Writes `$1` as `${1}`. The regex crate would otherwise read `$1_total` as a group named
/// `1_total`.
fn braced(template: &str) -> String {
    static GROUP: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$([0-9]+)").expect("a valid pattern"));
    GROUP.replace_all(template, "$${$1}").into_owned()
}

fn expand(groups: &Captures<'_>, template: &str) -> String {
    let mut text = String::new();
    groups.expand(template, &mut text);
    text
}

/// Maps a statistic by the first mapping that matches it, and returns the new name, the labels and
/// that mapping. A statistic that none matches keeps its name.
pub(super) fn map<'m>(
    mappings: &'m [Mapping],
    name: &str,
    is_counter: bool,
) -> (String, Labels, Option<&'m Mapping>) {
    for mapping in mappings.iter().filter(|m| m.counters != Some(!is_counter)) {
        if let Some(groups) = mapping.pattern.captures(name) {
            let labels = mapping
                .labels
                .iter()
                .map(|(name, value)| (name.clone(), expand(&groups, value)));
            return (
                expand(&groups, &mapping.name),
                labels.collect(),
                Some(mapping),
            );
        }
    }
    (name.to_owned(), Labels::new(), None)
}

/// The mappings that give envoyproxy/ratelimit's default metrics. `time_scale` multiplies response
/// times, which are recorded in milliseconds.
pub(super) fn defaults(time_scale: f64) -> Vec<Mapping> {
    // The groups are the domain, the first key, the second key if there is one, and the counter.
    // Deeper keys are left out, so their statistics share a series.
    let limit = concat!(
        r"^ratelimit\.service\.rate_limit\.([^.]*)\.([^.]*)(?:\.([^.]*).*)?",
        r"\.(total_(?:negative_)?hits|(?:over|near|within)_limit|shadow_mode)$"
    );
    vec![
        built_in(limit, "rate_limit_$4", "domain key1 key2", 1.0),
        built_in(
            r"^ratelimit\.service\.call\.[^.]*\.(.*)",
            "should_rate_limit_error",
            "err_type",
            1.0,
        ),
        built_in(
            r"^ratelimit_server\.(.*)\.total_requests",
            "total_requests",
            "grpc_method",
            1.0,
        ),
        built_in(
            r"^ratelimit_server\.(.*)\.response_time",
            "response_time_seconds",
            "grpc_method",
            time_scale,
        ),
    ]
}

/// A mapping whose space-separated `labels` are the groups of `pattern`, in order.
fn built_in(pattern: &str, name: &str, labels: &str, scale: f64) -> Mapping {
    let labels = labels
        .split(' ')
        .zip(1..)
        .map(|(name, n)| (name.to_owned(), format!("${n}")));
    let mapping = Mapping::new(
        pattern,
        &format!("ratelimit_service_{name}"),
        labels.collect(),
    );
    Mapping {
        scale,
        ..mapping.expect("a valid pattern")
    }
}

/// Reads a mapping file. Like statsd_exporter, it ignores unknown keys and tries globs first.
pub(super) fn read(file: &str, bytes: &[u8]) -> Result<Vec<Mapping>, Vec<PolicyError>> {
    let root = yaml::parse_bytes(file, bytes)?;
    let problems = Problems::new(file);
    let items = MapReader::new(&root, "", &problems).and_then(|mut map| map.list("mappings"));
    let mut mappings = Vec::new();
    for (at, node) in items.unwrap_or_default().iter().enumerate() {
        let map = MapReader::new(node, &format!("mappings[{at}]"), &problems);
        mappings.extend(map.and_then(|map| read_one(map, node, root.get("defaults"))));
    }
    mappings.sort_by_key(|mapping| !mapping.is_glob);
    if !problems.is_empty() {
        return Err(problems.into_errors());
    }
    Ok(mappings)
}

/// Reports a value of `key` that is no number.
fn number(map: &MapReader<'_, '_>, key: &str, node: &Node) -> Option<f64> {
    let number = node.as_text().and_then(|text| text.parse().ok());
    if number.is_none() {
        map.problem(key, "expected a number");
    }
    number
}

/// Reads one item of `mappings`; `None` if it is invalid or is for gauges, of which there are none.
fn read_one(mut map: MapReader<'_, '_>, node: &Node, defaults: Option<&Node>) -> Option<Mapping> {
    let match_type = map.word("match_type", &["glob", "regex"]);
    let is_glob = match_type.or_else(|| defaults?.get("match_type")?.as_text()) != Some("regex");
    let mut pattern = map.required_text("match")?.to_owned();
    if is_glob {
        // Each `*` captures one part of the dotted name.
        pattern = format!("^{}$", regex::escape(&pattern).replace(r"\*", "([^.]*)"));
    }
    let labels = map.map("labels").and_then(|_| node.get("labels")?.as_map());
    let labels = labels.unwrap_or_default().iter();
    let labels = labels.filter_map(|e| Some((e.key.clone(), e.value.as_text()?.to_owned())));
    let mut mapping = match Mapping::new(&pattern, map.required_text("name")?, labels.collect()) {
        Ok(mapping) => mapping,
        Err(why) => {
            map.problem("match", why.to_string());
            return None;
        }
    };
    mapping.is_glob = is_glob;
    mapping.drop = map.word("action", &["map", "drop"]) == Some("drop");
    mapping.counters = match map.word(
        "match_metric_type",
        &["counter", "gauge", "observer", "timer"],
    ) {
        Some("gauge") => return None,
        kind => kind.map(|kind| kind == "counter"),
    };
    if let Some(scale) = node.get("scale") {
        mapping.scale = number(&map, "scale", scale)?;
    }
    // The buckets are the mapping's own or the file's default, under `histogram_options` or not.
    let mut homes = [node].into_iter().chain(defaults);
    let buckets = homes.find_map(|home| {
        home.get("histogram_options")
            .unwrap_or(home)
            .get("buckets")?
            .as_list()
    });
    for bucket in buckets.unwrap_or_default() {
        mapping.buckets.extend(number(&map, "buckets", bucket));
    }
    Some(mapping)
}
