//! Builds a `Config` from the parsed YAML, after the environment's variables have been inserted.
//!
//! The settings and the policy are deserialized first. If they have the right shape, they are
//! checked against each other, and all those errors are reported together.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion::config::ExactTimeout;
use gabion_observe::masking::{Disclosure, mask_generated_names};
use gabion_rule::policy::{MapReader, Policy, Problems};
use gabion_rule::{Mode, RuleTable};

use super::binds::{Binds, Purpose};
use super::settings::{MemberSettings, Settings};
use super::{
    Answers, Config, NO_RULES, Observe, Variables, WARNING, forward_auth, reference, shortfalls,
};
use crate::limits;
use crate::options::source_variable;

/// The default of the shortest wait for the owner of an exact key. On a LAN, a request whose owner
/// is silent can then be decided locally within Envoy's default timeout of 20 ms.
const EXACT_TIMEOUT_MIN_NS: u64 = 15_000_000;

/// Reads the whole file, apart from reporting its unknown top-level keys. The result is valid only
/// if `problems` stays empty. Relative paths of rules and of the state file start at `base`.
pub(super) fn config(
    map: &mut MapReader<'_, '_>,
    base: &Path,
    problems: &Problems,
    mut notices: Vec<String>,
    variables: &Variables,
    purpose: Purpose,
) -> Option<Config> {
    let settings = map.fields::<Settings>();
    let member = MemberSettings::read(map);
    let exact_timeout = ExactTimeout::read(map, EXACT_TIMEOUT_MIN_NS);
    require_rules(map);
    let (mut policy, mut watched) = gabion::config::policy(map, base, problems);
    let settings = settings?;
    let member = member?;
    let binds = Binds::check(&settings, map, purpose, &mut notices);
    settings.check_ports(map);
    let directories = complete_policy(&mut policy, &settings, variables, problems, &mut notices);
    watched.extend(directories);
    member.check(map, base, &policy.rules, &mut notices);
    watched.extend(settings.watched_file());
    watched.extend(member.shared.watched_file());
    if let Some(section) = &settings.forward_auth {
        section.apply_derived_keys(&mut policy);
    }
    let rules = rule_table(map, &policy, problems);
    notices.extend(rules.iter().flat_map(shortfalls::warnings));
    let forward_auth = forward_auth::check(
        map,
        settings.forward_auth,
        binds.forward_auth,
        settings.forward_auth_tls,
        rules.as_ref(),
        &mut notices,
    );
    let default_state_file = variables.default_state_file.as_ref();
    Some(Config {
        traces: settings.traces.check(map),
        envoy_bind: binds.envoy,
        admin_bind: binds.admin,
        json_bind: binds.json,
        server: settings.server,
        tls: settings.tls,
        admin_tls: settings.admin_tls,
        json_tls: settings.json_tls,
        forward_auth: forward_auth.map(Arc::new),
        rules: rules?,
        attributes: policy.attributes,
        flags: policy.flags,
        answers: Answers::new(settings.response_headers, settings.dynamic_metadata),
        drain_timeout: settings.drain_timeout.unwrap_or(limits::DRAIN_DEFAULT),
        gossip: member.shared.to_gossip(),
        storage: member.storage,
        max_cells: member.shared.storage.max_cells,
        state_file: member.shared.storage.state_file(base, default_state_file),
        exact_timeout,
        runtime: member.runtime,
        log: settings.log,
        observe: Observe {
            denials_per_second: settings.log.denials.unwrap_or(limits::DENIALS_DEFAULT),
            ..settings.observe
        },
        never_traces: false,
        declared: variables.declared.clone(),
        has_private_socket: false,
        admin_token: settings.admin_token_file.map(|file| file.content),
        watched,
        notices,
    })
}

/// Compiles the rules of all sources together; `None` if they conflict.
fn rule_table(map: &MapReader<'_, '_>, policy: &Policy, problems: &Problems) -> Option<RuleTable> {
    match RuleTable::with_attributes(policy.rules.clone(), &policy.attributes) {
        Ok(rules) => Some(rules.with_receiver(policy.receiver.clone())),
        Err(_) if !problems.is_empty() => None, // already reported, with a location
        Err(errors) => {
            for error in &errors {
                map.problem("limits", error.to_string());
            }
            None
        }
    }
}

/// Reports a file that does not say where its rules are.
fn require_rules(map: &mut MapReader<'_, '_>) {
    let are_elsewhere = map.node("reference").is_some() || map.node("rules_file").is_some();
    // `has` also sees a `limits:` without a value, which is accepted.
    if !are_elsewhere && !map.has("limits") {
        map.problem(
            "limits",
            "this key is required; write limits: [] for no rules, or name a rules_file",
        );
    }
}

/// Adds the rules of the section `reference` to the policy, and the notices about all rules.
/// Returns the further paths to watch.
fn complete_policy(
    policy: &mut Policy,
    settings: &Settings,
    variables: &Variables,
    problems: &Problems,
    notices: &mut Vec<String>,
) -> Vec<PathBuf> {
    let xds = variables.xds.as_ref();
    let mut watched = Vec::new();
    if let Some(section) = &settings.reference
        && let Some(mut found) = reference::load(section, variables, problems)
    {
        // These rules are named after the values that they match, which can be credentials.
        if settings.observe.values != Disclosure::Shown {
            mask_generated_names(&mut found.policy);
        }
        notices.extend(found.notices);
        policy.rules.extend(found.policy.rules);
        policy.notices.extend(found.policy.notices);
        watched = found.watched;
    }
    if let Some(declared) = &variables.declared {
        policy.rules.extend(declared.rules());
    }
    note_policy(policy, settings.reference.is_some(), xds.is_some(), notices);
    watched
}

/// Adds the policy's notices, and a warning if it limits nothing.
fn note_policy(policy: &Policy, has_reference: bool, has_xds: bool, notices: &mut Vec<String>) {
    for notice in &policy.notices {
        let prefix = if notice.is_warning() { WARNING } else { "" };
        notices.push(format!("{prefix}{notice}"));
    }
    if policy.rules.is_empty() {
        notices.push(format!(
            "{WARNING}{NO_RULES}, so every request is admitted; {}",
            no_rules_remedy(has_reference, has_xds)
        ));
    } else if policy.rules.iter().all(|rule| rule.mode == Mode::Disabled) {
        notices.push(format!(
            "{WARNING}every rule is disabled, so every request is admitted"
        ));
    }
}

/// What to do about a configuration without rules, depending on where they should have come from.
fn no_rules_remedy(has_reference: bool, has_xds: bool) -> String {
    if has_xds {
        "the xDS server has sent none for CONFIG_GRPC_XDS_NODE_ID so far".to_owned()
    } else if has_reference {
        "check the directory of rule files".to_owned()
    } else if let Some(name) = source_variable() {
        format!("{name} is read only by /bin/ratelimit or with --reference-env")
    } else {
        "add some under limits, or name a rules_file".to_owned()
    }
}
