//! Converts the parsed YAML into typed settings, section by section.
//!
//! Errors are collected in `Problems` and reading continues, so that all are reported at once.
//!
//! `config` is the entry point, and runs after environment variables have been inserted into the
//! tree. Shared sections, such as `gossip`, are read by `gabion::config`. *Notices* are messages
//! for the operator that do not reject the configuration, and those that start with `WARNING` mean
//! that a limit may not be enforced. The section `reference` names a directory of rules in the
//! format of envoyproxy/ratelimit.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gabion::config::{check_ordinal, discovery, file_of, gossip, member, ordinal};
use gabion::settings::Tuning;
use gabion_driver::StateFile;
use gabion_observe::masking::{Disclosure, mask_generated_names};
use gabion_rule::policy::{MapReader, Policy, Problems};
use gabion_rule::{Mode, RuleTable};
use gabion_support::files;

use super::answers::answers;
use super::binds::{Binds, Purpose};
use super::{
    Config, Runtime, Storage, Variables, WARNING, forward_auth, listen, observe, reference,
    shortfalls,
};
use crate::limits;
use crate::options::{Files, source_variable};

/// The default of the shortest wait for the owner of an exact key. On a LAN, a request whose owner
/// is silent can then be decided locally within Envoy's default timeout of 20 ms.
const EXACT_TIMEOUT_MIN_NS: u64 = 15_000_000;
const MS_NS: u64 = 1_000_000;
const HOUR_NS: u64 = 3_600_000 * MS_NS;

/// Reads the whole file. The result is valid only if `problems` stays empty.
///
/// Relative paths of rules and of the state file start at `base`. `variables.xds` has the resources
/// that replace the directory of the section `reference`, if rules come from an xDS server.
///
/// `check_ordinal` requires this member's ordinal if a rule has `pace: strict`, since the ordinal
/// selects the member's share of that limit.
pub(super) fn config(
    mut map: MapReader<'_, '_>,
    base: &Path,
    problems: &Problems,
    mut notices: Vec<String>,
    variables: &Variables,
    purpose: Purpose,
) -> Option<Config> {
    let xds = variables.xds.as_ref();
    let binds = Binds::read(&mut map, purpose, &mut notices);
    let server = listen::server(&mut map);
    let tls = listen::tls(&mut map, "tls");
    let admin_tls = listen::tls(&mut map, "admin_tls");
    let json_tls = listen::tls(&mut map, "json_tls");
    let drain_ns = map.duration_ns("drain_timeout", 0..=nanoseconds(limits::DRAIN_MAX));
    let answers = answers(&mut map);
    let (log, observe, traces) = observe::read(&mut map);
    let (policy, mut watched) = policy(&mut map, base, xds, observe.values, problems, &mut notices);
    let storage = storage(
        &mut map,
        base,
        variables.default_state_file.clone(),
        &mut notices,
    );
    let runtime = runtime(&mut map);
    let admin_token = admin_token(&mut map, &mut watched);
    let discovery = discovery(&mut map, storage.tuning.peers_max);
    let gossip = gossip(&mut map, discovery, &mut notices, &mut watched);
    let exact_timeout = gabion::config::exact_timeout(&mut map, EXACT_TIMEOUT_MIN_NS);
    check_ordinal(&policy.rules, runtime.member_place, &map);
    let rules = rule_table(&map, &policy, problems);
    // Warnings about rules that will not work as written in gabiond.
    notices.extend(rules.iter().flat_map(shortfalls::warnings));
    let auth = forward_auth::read(
        &mut map,
        binds.forward_auth,
        rules.as_ref(),
        problems,
        &mut notices,
    );
    map.finish();
    Some(Config {
        envoy_bind: binds.envoy,
        admin_bind: binds.admin,
        json_bind: binds.json,
        server,
        tls,
        admin_tls,
        json_tls,
        forward_auth: auth.map(Arc::new),
        rules: rules?,
        attributes: policy.attributes,
        flags: policy.flags,
        answers,
        drain_timeout: drain_ns.map_or(limits::DRAIN_DEFAULT, Duration::from_nanos),
        gossip,
        storage: storage.settings,
        max_cells: storage.tuning.max_cells,
        state_file: storage.state_file,
        exact_timeout,
        never_traces: false,
        runtime,
        log,
        observe,
        traces,
        admin_token,
        watched,
        notices,
    })
}

fn admin_token(
    map: &mut MapReader<'_, '_>,
    watched: &mut Vec<PathBuf>,
) -> Option<files::AdminToken> {
    if let Some(path) = map.text("admin_token_file") {
        watched.push(PathBuf::from(path)); // the token is rotated by changing the file
    }
    file_of(map, "admin_token_file", files::admin_token)
}

/// Compiles the rules of all sources together; `None` if they conflict.
fn rule_table(map: &MapReader<'_, '_>, policy: &Policy, problems: &Problems) -> Option<RuleTable> {
    match RuleTable::with_attributes(policy.rules.clone(), &policy.attributes) {
        // This makes the keys of token buckets independent of their rate and burst, so that their
        // counters survive a change of either.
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

/// The rules, flags and attributes from all sources, and the files to watch for changes.
fn policy(
    map: &mut MapReader<'_, '_>,
    base: &Path,
    xds: Option<&Files>,
    disclosure: Disclosure,
    problems: &Problems,
    notices: &mut Vec<String>,
) -> (Policy, Vec<PathBuf>) {
    let has_reference = map.node("reference").is_some();
    let elsewhere = has_reference || map.node("rules_file").is_some();
    // `has` also sees a `limits:` without a value, which is accepted.
    if !elsewhere && map.node("limits").is_none() && !map.has("limits") {
        map.problem(
            "limits",
            "this key is required; write limits: [] for no rules, or name a rules_file",
        );
    }
    let (mut policy, mut watched) = gabion::config::policy(map, base, problems);
    let reference = reference::section(map, xds, problems);
    if let Some(mut found) = reference {
        // These rules are named after the values that they match, which can be credentials.
        if disclosure != Disclosure::Shown {
            mask_generated_names(&mut found.policy);
        }
        notices.extend(found.notices);
        policy.rules.extend(found.policy.rules);
        policy.notices.extend(found.policy.notices);
        watched.extend(found.watched);
    }
    for notice in &policy.notices {
        let prefix = if notice.is_warning() { WARNING } else { "" };
        notices.push(format!("{prefix}{notice}"));
    }
    if policy.rules.is_empty() {
        notices.push(format!(
            "{WARNING}there are no rules, so every request is admitted; {}",
            no_rules_remedy(has_reference, xds.is_some())
        ));
    } else if policy.rules.iter().all(|rule| rule.mode == Mode::Disabled) {
        notices.push(format!(
            "{WARNING}every rule is disabled, so every request is admitted"
        ));
    }
    (policy, watched)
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

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The section `storage`, whose settings go to the table, to gossip and to the state file.
struct StorageRead {
    /// The table's size, and the size limits of a call.
    settings: Storage,
    /// The capacities of gossip, in counts and in peers.
    tuning: Tuning,
    state_file: Option<StateFile>,
}

fn storage(
    map: &mut MapReader<'_, '_>,
    base: &Path,
    default_state_file: Option<StateFile>,
    notices: &mut Vec<String>,
) -> StorageRead {
    let mut settings = Storage {
        table_bytes: limits::TABLE_BYTES_DEFAULT,
        override_cardinality: None,
        max_descriptor_count: limits::DESCRIPTORS_DEFAULT as usize,
        max_descriptor_bytes: limits::DESCRIPTOR_BYTES_DEFAULT,
        max_key_bytes: limits::KEY_BYTES_DEFAULT,
    };
    // The keys that other adapters also have are read by shared code, and the closure reads
    // gabiond's own.
    let shared = member::Storage::read(map, base, default_state_file, notices, |map, notices| {
        request_limits(map, &mut settings, notices);
    });
    settings.table_bytes = shared.table_bytes;
    StorageRead {
        settings,
        tuning: shared.tuning,
        state_file: shared.state_file,
    }
}

/// Reads the keys of `storage` that bound a call.
fn request_limits(map: &mut MapReader<'_, '_>, settings: &mut Storage, notices: &mut Vec<String>) {
    settings.override_cardinality = map
        .u64_in("override_cardinality", 0..=limits::OVERRIDES_MAX)
        .and_then(|keys| u32::try_from(keys).ok());
    let count = 1..=u64::from(limits::DESCRIPTORS_MAX);
    if let Some(count) = map.u64_in("max_descriptor_count", count) {
        settings.max_descriptor_count = usize::try_from(count).unwrap_or(usize::MAX);
    }
    let bytes = 1..=limits::DESCRIPTOR_BYTES_MAX;
    if let Some(bytes) = map.size_bytes("max_descriptor_bytes", bytes.clone()) {
        settings.max_descriptor_bytes = bytes;
    }
    if let Some(bytes) = map.size_bytes("max_key_bytes", bytes) {
        settings.max_key_bytes = bytes;
    }
    // A descriptor above `max_key_bytes` is skipped, whereas a call above `max_descriptor_bytes` is
    // denied. A size between the two therefore escapes the limits.
    if settings.max_key_bytes < settings.max_descriptor_bytes {
        notices.push(
            "storage.max_key_bytes: a client can avoid a limit by sending a longer value; remove \
             the setting to count values of any length"
                .to_owned(),
        );
    }
}

fn runtime(map: &mut MapReader<'_, '_>) -> Runtime {
    let Some(mut map) = map.map("runtime") else {
        return Runtime::default();
    };
    let runtime = Runtime {
        worker_threads: map
            .u64_in("worker_threads", 1..=1_024)
            .and_then(|threads| usize::try_from(threads).ok()),
        rng_seed: map.u64_in("rng_seed", 0..=u64::MAX),
        node_id_seed: map.text("node_id_seed").map(str::to_owned),
        clock_ahead_ns: map.duration_ns("clock_ahead", 0..=HOUR_NS).unwrap_or(0),
        member_place: ordinal(&mut map),
    };
    if runtime.node_id_seed.as_deref() == Some("") {
        map.problem(
            "node_id_seed",
            "it is empty; leave it out for a random node id",
        );
    }
    map.finish();
    runtime
}
