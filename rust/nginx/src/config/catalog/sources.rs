//! Maps each request attribute that rules use to an nginx template: that of `gabion_bind`, a
//! built-in default, or the variable of the same name. One rules file thus serves every adapter.

use gabion_rule::lists::list_of;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Matching, RuleTable};

use crate::config::error::{ConfError, did_you_mean};
use crate::config::settings::Settings;
use crate::config::words::template::is_in_name;
use crate::limits::BINDS_MAX;

/// Where one attribute comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceText {
    /// The attribute's name.
    pub name: String,
    /// The nginx template.
    pub template: String,
    /// Whether it is the response status, which is only available after the response.
    pub is_status: bool,
    /// Whether it can be `$binary_remote_addr`, which rules then see as text.
    pub may_be_binary: bool,
}

/// Default templates of well-known attributes. Others default to the variable of their name.
pub(crate) const DEFAULTS: [(&str, &str); 7] = [
    ("path", "$uri"),
    ("method", "$request_method"),
    ("host", "$host"),
    ("peer", "$remote_addr"),
    (REMOTE_ADDRESS, "$remote_addr"),
    ("forwarded", "$http_x_forwarded_for"),
    (STATUS, "$status"),
];
/// This attribute had no default in earlier releases, where a site had to define `$remote_address`.
/// Such a variable still takes precedence over the default.
pub(crate) const REMOTE_ADDRESS: &str = "remote_address";
const STATUS: &str = "status";

/// The sources by the attribute's index; empty when no server or location uses attributes.
pub(super) fn resolve(
    table: &RuleTable,
    settings: &Settings,
    notices: &mut Vec<String>,
) -> Result<Vec<SourceText>, ConfError> {
    // The domains and rules that some `gabion_domain` or `gabion_limit` applies.
    let named = &settings.named;
    let mut requests = table
        .rules()
        .iter()
        .filter(|r| r.matching == Matching::Request);
    // A lookup (an attribute that is read from a list) needs sources even if no rule is applied,
    // since the site may use only its `$gabion_attr_` variable.
    let mut derived = table.attributes().attributes().iter();
    let uses_attributes = !named.domains.is_empty()
        || requests.any(|r| named.rules.contains(&r.name))
        || derived.any(|attribute| list_of(attribute).is_some());
    let names = table.sources();
    for bind in &settings.binds {
        if names.find(bind.key.as_bytes()).is_none() {
            let known: Vec<String> = names.iter().map(text).collect();
            let near = did_you_mean(nearest(&bind.key, known.iter().map(String::as_str)));
            notices.push(format!(
                "\"gabion_bind\" value \"{}\": no rule asks for this attribute{near} (at {})",
                bind.key, bind.place
            ));
        }
    }
    if !uses_attributes {
        return Ok(Vec::new());
    }
    if names.iter().len() > BINDS_MAX {
        let why = format!("its rules use more than {BINDS_MAX} attributes");
        return Err(ConfError::new("gabion_rules_file", "", why));
    }
    names
        .iter()
        .map(|name| source(&text(name), settings))
        .collect()
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Chooses an attribute's template: its `gabion_bind`, or else its default, or else the variable of
/// the same name.
fn source(name: &str, settings: &Settings) -> Result<SourceText, ConfError> {
    let bound = settings.binds.iter().find(|bind| bind.key == name);
    let is_own = name == REMOTE_ADDRESS && settings.defines_remote_address;
    let default = DEFAULTS.iter().find(|(key, _)| *key == name && !is_own);
    let is_variable = name.chars().all(is_in_name);
    let template = match (bound, default) {
        (Some(bind), _) => bind.template.clone(),
        (None, Some((_, template))) => (*template).to_owned(),
        (None, None) if is_variable => format!("${{{name}}}"),
        (None, None) => {
            let why = format!(
                "this attribute is not bound to a variable; write gabion_bind {name} $variable"
            );
            return Err(ConfError::new("gabion_bind", name, why));
        }
    };
    Ok(SourceText {
        name: name.to_owned(),
        may_be_binary: settings.addresses.may_be_binary(&template),
        template,
        is_status: name == STATUS,
    })
}
