//! Parses `gabion_limit_rule NAME BINDING... [setting=value]... [dry_run] [last]`.
//!
//! The result is a [`RuleConfig`], so a rule means the same as it does in YAML. A binding gives the
//! rule one part of its key, and the template that supplies the value. For example, the bindings in
//! `gabion_limit_rule api $remote_addr user:$http_x_user` have the keys `remote_addr` and `user`.

use std::collections::BTreeMap;

use gabion_rule::config::DIRECTIVE_OPTIONS;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{DescriptorConfig, Place, RuleConfig};

use crate::config::error::ConfError;
use crate::limits::BINDINGS_MAX;

pub(crate) mod template;

use template::{Template, is_in_name};

const DIRECTIVE: &str = "gabion_limit_rule";
/// Default domain of rules declared with `gabion_limit_rule`.
pub(crate) const DOMAIN_DEFAULT: &str = "nginx";

/// Where a descriptor's value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The descriptor's key.
    pub key: String,
    /// The nginx template.
    pub template: String,
}

/// One parsed `gabion_limit_rule`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleWords {
    /// The options that the rule is built from.
    pub config: RuleConfig,
    /// In the order of the rule's descriptors.
    pub bindings: Vec<Binding>,
    /// Template of the condition that exempts a request.
    pub except_if: Option<String>,
    /// Template of the condition that a request must meet.
    pub only_if: Option<String>,
    /// The constant that replaces an empty value of a binding.
    pub fallback: Option<String>,
    /// Zone that holds the counters; the first when `None`.
    pub zone: Option<String>,
    /// Name of the flag that must be on.
    pub if_flag: Option<String>,
    /// Name of the flag that must be off.
    pub unless_flag: Option<String>,
    /// Whether the directive sets nothing about the limit, so it may refer to a rule in the file.
    pub bare: bool,
    /// Whether it stands for a zone of `gabion_limit_req` or `gabion_limit_conn`.
    pub is_prefixed_zone: bool,
}

/// The `name=value` settings that nginx applies itself, instead of passing them to the rule.
pub const OWN_SETTINGS: [&str; 6] = [
    "except_if",
    "only_if",
    "fallback",
    "zone",
    "if_flag",
    "unless_flag",
];

/// Settings that a directive may add to a rule from the file, besides conditions.
const FILE_RULE_SETTINGS: [&str; 5] = ["fallback", "zone", "domain", "if_flag", "unless_flag"];

/// Parses the arguments of one `gabion_limit_rule`, starting with the rule's name.
///
/// # Errors
/// The first invalid word.
pub(crate) fn rule_words(args: &[&str], place: Place) -> Result<RuleWords, ConfError> {
    let Some((name, rest)) = args.split_first() else {
        let why = "a name and what to count by are missing; write \
                   gabion_limit_rule NAME $binary_remote_addr rate=10r/s";
        return Err(invalid("", why));
    };
    if name.contains(['=', ':', '$']) {
        let why = "the first word is the rule's name, of letters, digits, - and _";
        return Err(invalid(name, why));
    }
    let mut words = RuleWords {
        bare: true,
        ..RuleWords::default()
    };
    let mut is_last = false;
    // Each setting so far, with its value.
    let mut given = BTreeMap::new();
    for word in rest {
        if let Some(binding) = binding(word)? {
            if words.bindings.iter().any(|b| b.key == binding.key) {
                let why = format!(
                    "the key \"{}\" is bound twice; rename one of them",
                    binding.key
                );
                return Err(invalid(word, why));
            }
            words.bindings.push(binding);
        } else if *word == "dry_run" {
            set(&mut words, &mut given, "mode", "dry_run", word)?;
        } else if *word == "overdraft" {
            set(&mut words, &mut given, "overdraft", "on", word)?;
        } else if *word == "nodelay" {
            return Err(invalid(word, "remove it: a rule delays only with delay="));
        } else if *word == "last" {
            // When this rule applies, later rules of its domain do not.
            is_last = true;
            words.bare = false;
        } else if let Some((setting, value)) = word.split_once('=') {
            set(&mut words, &mut given, setting, value, word)?;
        } else {
            let why = "it is neither a binding ($var, name:$var, name:\"text-$var\") nor a \
                       setting (rate=10r/s); see the directive's reference";
            return Err(invalid(word, why));
        }
    }
    if words.bindings.len() > BINDINGS_MAX {
        let why = format!("more than {BINDINGS_MAX} bindings; join some in one template");
        return Err(invalid(name, why));
    }
    if let Some(by) = given.get("queue_fair_by") {
        check_fair_by_is_no_key(by, &words.bindings)?;
    }
    let mut options = Vec::from_iter(given);
    options.retain(|(key, _)| DIRECTIVE_OPTIONS.contains(key));
    let options =
        RuleConfig::from_options(&options).map_err(|error| invalid(name, error.message))?;
    let keys = words.bindings.iter().map(|binding| &binding.key);
    words.config = RuleConfig {
        name: (*name).to_owned(),
        last: Some(is_last),
        descriptors: keys.map(DescriptorConfig::new).collect(),
        place: Some(place),
        ..options
    };
    Ok(words)
}

/// A queue belongs to one key, and `queue_fair_by` makes the requests in it take turns by a value.
/// A value that is part of the key would be the same for all of them.
fn check_fair_by_is_no_key(by: &str, bindings: &[Binding]) -> Result<(), ConfError> {
    if bindings.iter().all(|binding| binding.template != by) {
        return Ok(());
    }
    let why = "it is part of the rule's key, so each of its values has a limit and a queue of its \
               own; name what tells apart those who share one counter";
    Err(invalid(&format!("queue_fair_by={by}"), why))
}

/// Checks a word of a directive, if it is `queue_fair_by=`.
pub(crate) fn check_fair_by(directive: &str, word: &str) -> Result<(), ConfError> {
    match word.strip_prefix("queue_fair_by=") {
        Some(value) if !value.contains('$') => {
            let why = "it is the same for all requests; write queue_fair_by=$name";
            Err(ConfError::new(directive, word, why))
        }
        _ => Ok(()),
    }
}

fn invalid(word: &str, why: impl Into<String>) -> ConfError {
    ConfError::new(DIRECTIVE, word, why)
}

/// Parses `$var`, `${var}`, `name:$var` or `name:"template"`; `None` if the word is not a binding.
fn binding(word: &str) -> Result<Option<Binding>, ConfError> {
    let bad = |why: &str| Err(invalid(word, why));
    if let Some(variable) = word.strip_prefix('$') {
        let braces = variable.strip_prefix('{').and_then(|v| v.strip_suffix('}'));
        let name = braces.unwrap_or(variable);
        if name.is_empty() || !name.chars().all(is_in_name) {
            return bad("it is not a variable; text with variables needs a key: key:\"a-$b\"");
        }
        return Ok(Some(Binding {
            key: name.to_owned(),
            template: word.to_owned(),
        }));
    }
    let Some((key, value)) = word.split_once(':') else {
        return Ok(None);
    };
    if key.contains('=') {
        return Ok(None); // a setting whose value has a colon
    }
    let starts = value.starts_with('"');
    let value = match value.strip_prefix('"').and_then(|v| v.strip_suffix('"')) {
        Some(inner) => inner,
        None if starts => {
            return bad("the quote is not closed in this word; quote the whole: \"key:a b $c\"");
        }
        None => value,
    };
    if key.is_empty() {
        return bad("the key before the colon is missing; write key:$var");
    }
    // A quoted value may be constant: all requests share a counter, as with Envoy's generic_key.
    if !value.contains('$') && (!starts || value.is_empty()) {
        return bad(
            "its value has no variable; write key:$var, or key:\"text\" when all requests \
             share one counter",
        );
    }
    Ok(Some(Binding {
        key: key.to_owned(),
        template: value.to_owned(),
    }))
}

/// The names of the variables in a template, in lower case as nginx stores them. Regular expression
/// captures (`$1`) are left out.
pub(crate) fn variables(template: &str) -> Vec<String> {
    Template::new(template)
        .variables
        .iter()
        .filter(|variable| variable.is_named())
        .map(|variable| variable.name.to_ascii_lowercase())
        .collect()
}

/// Applies `setting=value`. Options of the limit itself are only collected in `given`.
fn set<'w>(
    words: &mut RuleWords,
    given: &mut BTreeMap<&'w str, &'w str>,
    setting: &'w str,
    value: &'w str,
    word: &str,
) -> Result<(), ConfError> {
    let text = Some(value.to_owned());
    match setting {
        "except_if" => words.except_if = text,
        "only_if" => words.only_if = text,
        "fallback" => words.fallback = text,
        "zone" => words.zone = text,
        "if_flag" => words.if_flag = text,
        "unless_flag" => words.unless_flag = text,
        _ if DIRECTIVE_OPTIONS.contains(&setting) => {}
        _ => {
            let near = match setting {
                "flag" => Some("if_flag"), // its former name
                _ => nearest(
                    setting,
                    DIRECTIVE_OPTIONS
                        .into_iter()
                        .chain(OWN_SETTINGS)
                        .chain(crate::config::cost::OPTIONS),
                ),
            };
            let near = near.map_or(String::new(), |n| format!("; did you mean {n}=?"));
            let why = format!("\"{setting}\" is not a rule option{near}");
            return Err(invalid(word, why));
        }
    }
    if let Some(first) = given.insert(setting, value) {
        let why = format!("{setting} is {first} already; keep one of them");
        return Err(invalid(word, why));
    }
    if value.is_empty() {
        let why = format!("the value is missing; write {setting}=VALUE or leave it out");
        return Err(invalid(word, why));
    }
    let condition = matches!(setting, "except_if" | "only_if");
    if condition && !value.contains('$') {
        let why = format!("a condition is a variable; write {setting}=$name");
        return Err(invalid(word, why));
    }
    check_fair_by(DIRECTIVE, word)?;
    if setting == "fallback" && value.contains('$') {
        let why = "it must be a constant, without variables; a map can choose between values";
        return Err(invalid(word, why));
    }
    let defines_limit = !condition && !FILE_RULE_SETTINGS.contains(&setting);
    if defines_limit {
        words.bare = false;
    }
    if words.if_flag.is_some() && words.unless_flag.is_some() {
        let why = "a rule can have only one flag: keep if_flag= or unless_flag=";
        return Err(invalid(word, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<RuleWords, ConfError> {
        let args: Vec<&str> = line.split(' ').collect();
        rule_words(&args, Place::new("nginx.conf", 7, 0))
    }

    #[test]
    fn bindings_in_all_their_forms() {
        let words = read("r $binary_remote_addr tenant:$http_x_tenant both:\"a-$b-$c\" rate=10r/s")
            .unwrap();
        let of = |key: &str, template: &str| Binding {
            key: key.into(),
            template: template.into(),
        };
        assert_eq!(
            words.bindings,
            [
                of("binary_remote_addr", "$binary_remote_addr"),
                of("tenant", "$http_x_tenant"),
                of("both", "a-$b-$c"),
            ]
        );
        assert_eq!(words.config.rate, Some("10r/s".parse().unwrap()));
        assert_eq!(words.config.descriptors.len(), 3);
        assert!(!words.bare);
        assert_eq!(
            read("r ${arg_k} rate=1r/s").unwrap().bindings[0].key,
            "arg_k"
        );
        let constant = read("r route:\"api\" rate=1r/s").unwrap();
        assert_eq!(constant.bindings, [of("route", "api")]);
    }

    #[test]
    fn settings_reach_the_rule_and_mean_what_yaml_means() {
        let words = read("r $a rate=600r/m window=1m bucket=1s mode=dry_run domain=d limiter=l");
        let (rule, _) = words.unwrap().config.build(&[]).unwrap();
        let yaml = "limits: [{name: other, domain: d, limiter: l, descriptors: [{key: a}], \
                    rate: 600r/m, window: 1m, bucket: 1s}]";
        let policy = gabion_rule::policy::parse_limits("x", yaml).unwrap();
        assert_eq!(rule.identity(), policy.rules[0].identity());
        let words = read("r $a rate=1r/s dry_run except_if=$internal zone=z").unwrap();
        assert_eq!(
            words.config.mode,
            Some(gabion_rule::config::ModeWord::DryRun)
        );
        assert_eq!(words.except_if.as_deref(), Some("$internal"));
        assert_eq!(words.zone.as_deref(), Some("z"));
        let words = read("r $a rate=1r/s only_if=$api fallback=none").unwrap();
        assert_eq!(words.only_if.as_deref(), Some("$api"));
        assert_eq!(words.fallback.as_deref(), Some("none"));
        assert!(
            read("r only_if=$api fallback=none unless_flag=f")
                .unwrap()
                .bare
        );
        let words = read("r $a rate=1r/s if_flag=f last").unwrap();
        assert_eq!(words.if_flag.as_deref(), Some("f"));
        assert_eq!(words.config.last, Some(true));
        assert!(read("r key:$a zone=z").unwrap().bare);
    }

    #[test]
    fn variables_of_a_template() {
        assert_eq!(variables("a-$Host-${arg_k}x$1$"), ["host", "arg_k"]);
        assert!(variables("plain").is_empty());
        assert_eq!(variables("${open ${a-b} ${2}x"), ["open", "a"]);
        assert_eq!(Template::new("a${b}}$c-$").with_values("1"), "a1}1-1");
    }

    #[test]
    fn invalid_words_are_rejected_with_a_fix() {
        for (line, expected) in [
            ("$a rate=1r/s", "first word is the rule's name"),
            ("r $a rte=1r/s", "did you mean rate=?"),
            ("r $a rate=1r/s rate=2r/s", "rate is 1r/s already"),
            ("r $a rate= ", "the value is missing"),
            ("r $a $a", "bound twice"),
            ("r $a nodelay", "only with delay="),
            ("r $a fast", "neither a binding"),
            ("r key:text rate=1r/s", "no variable"),
            ("r :$a", "the key before the colon"),
            ("r key:\"a $b", "the quote is not closed"),
            ("r $a-b", "it is not a variable"),
            ("r $a except_if=internal", "write except_if=$name"),
            ("r $a only_if=internal", "write only_if=$name"),
            (
                "r $a if_flag=a unless_flag=b",
                "keep if_flag= or unless_flag=",
            ),
            ("r $a flag=a", "did you mean if_flag=?"),
            ("r $a fallback=$b", "without variables"),
            ("r $a mode=enforce dry_run", "mode is enforce already"),
        ] {
            let error = read(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
            assert!(error.starts_with("\"gabion_limit_rule\""), "{error}");
        }
        assert!(rule_words(&[], Place::new("f", 1, 0)).is_err());
    }
}
