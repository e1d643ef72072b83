//! Reads the YAML settings that gabiond and the Envoy module share.
//!
//! Each of those programs walks its own configuration, and calls these functions for the common
//! parts, so that a setting means the same in both. The submodules read whole sections, and this
//! file reads single values.
//!
//! Every function takes a `MapReader`, which is a cursor over one YAML mapping. An invalid value is
//! recorded there with its position and reading continues, so that all errors are reported at once.
//! A result of `None` can thus mean absent or invalid.

mod discovery;
mod gossip;
mod headers;
pub mod member;
mod rules_file;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use discovery::{Discovery, Kubernetes, discovery};
use gabion_driver::StateFile;
use gabion_rule::Rule;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::MapReader;
use gabion_support::state_directory;
pub use gossip::{Gossip, gossip, tuning};
pub use headers::{FAMILIES, When, response_headers, unknown};
pub use rules_file::policy;
#[cfg(feature = "exact")]
pub(crate) use rules_file::{is_same_flag, policy_with};

use crate::exact::Timeout;
use crate::settings::parse_address;

/// The text of each `rules_file`, by path.
pub type RuleFiles = BTreeMap<PathBuf, Vec<u8>>;

/// The default of `storage.table_bytes`.
pub const TABLE_BYTES_DEFAULT: u64 = 64 << 20;
/// The range of `storage.table_bytes`.
pub const TABLE_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=1 << 40;

/// What to say about an invalid address.
pub const ADDRESS_ADVICE: &str = "not an address with a port from 0 to 65535; write \
     127.0.0.1:8081, [::1]:8081, or :8081 for every address";

/// `127.0.0.1:8081`, `[::1]:8081`, `localhost:8081`, or `:8081` for every address.
pub fn address(map: &mut MapReader<'_, '_>, key: &'static str) -> Option<SocketAddr> {
    let text = map.text(key)?;
    let parsed = parse_address(text);
    if parsed.is_none() {
        map.problem(key, format!("`{text}` is {ADDRESS_ADVICE}"));
    }
    parsed
}

/// The content of the file that `key` names.
pub fn file_of<T>(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    read: impl FnOnce(&str) -> Result<T, String>,
) -> Option<T> {
    let path = map.text(key)?;
    match read(path) {
        Ok(content) => Some(content),
        Err(error) => {
            map.problem(key, format!("{path}: {error}"));
            None
        }
    }
}

/// Reads `exact_timeout_min` and `exact_timeout_max`, which bound how long a request under
/// `pace: exact` waits for the member that owns its key.
///
/// The wait is the minimum plus a multiple of the measured round-trip time, up to the maximum.
/// Neither bound may be below 1 ms.
///
/// If only one bound is set, it overrides a default of the other that conflicts with it.
pub fn exact_timeout(map: &mut MapReader<'_, '_>, default_min_ns: u64) -> Timeout {
    let [min_ns, max_ns] = ["exact_timeout_min", "exact_timeout_max"]
        .map(|key| map.duration_ns(key, 1_000_000..=Timeout::LONGEST_NS));
    if min_ns.zip(max_ns).is_some_and(|(min, max)| min > max) {
        let why = "it exceeds exact_timeout_max; lower it, or raise that";
        map.problem("exact_timeout_min", why);
    }
    let min_ns = min_ns.unwrap_or(default_min_ns);
    let max_ns = max_ns.unwrap_or(min_ns.max(Timeout::default().max_ns));
    Timeout::new(min_ns, max_ns)
}

/// Reads the state file's settings. A relative path starts at `base`. The state file keeps the
/// counts over a restart. Returns `default` if it is not set, and `None` if it is `off`.
pub fn state_file(
    storage: &mut MapReader<'_, '_>,
    base: &Path,
    default: Option<StateFile>,
    notices: &mut Vec<String>,
) -> Option<StateFile> {
    let interval_ns = storage.duration_ns("state_interval", StateFile::INTERVALS_NS);
    let Some(path) = storage.text("state_file") else {
        return default.map(|file| file.with_interval(interval_ns));
    };
    if path.is_empty() || path.ends_with('/') {
        storage.problem(
            "state_file",
            "expected a file such as /var/lib/gabion/state, or off",
        );
    }
    if is_off(path) {
        if interval_ns.is_some() {
            notices.push("storage.state_interval has no effect with state_file: off".to_owned());
        }
        return None;
    }
    let file = StateFile::new(base.join(path), interval_ns);
    notices.extend(file.warning());
    Some(file)
}

/// The state file of a member of `program` whose configuration names none. It is named after the
/// paths of that configuration, and after a `name` if one process can have several members.
pub fn default_state_file(program: &str, name: &str, sources: &[&Path]) -> StateFile {
    let mut identity = name.to_owned();
    for source in sources {
        // Symbolic links stay as they are, since Kubernetes points them elsewhere at each update.
        let source = std::path::absolute(source).unwrap_or_else(|_| source.into());
        identity.push('\0');
        identity.push_str(&source.to_string_lossy());
    }
    StateFile::by_default(&state_directory::path(), program, &identity)
}

/// Checks that a member with these settings can use the quotas in its state file.
///
/// # Errors
/// The file has quotas under another counter secret. The text says what to do.
pub fn check_counter_secret(
    gossip: Option<&Gossip>,
    file: Option<&StateFile>,
) -> Result<(), String> {
    let Some(file) = file else {
        return Ok(());
    };
    let shared = gossip.map(|gossip| crate::cluster::hasher(&gossip.cluster, gossip.key_secret));
    file.check_secret(shared.as_ref(), "gossip.key_secret_file")
}

/// Reads `member_place` from the section `runtime`. That is the member's *ordinal*: its index, from
/// 0, among the members of the cluster.
pub fn ordinal(runtime: &mut MapReader<'_, '_>) -> Option<u32> {
    u32::try_from(runtime.u64_in("member_place", 0..=65_534)?).ok()
}

/// Reports a rule with `pace: strict` if there is no ordinal. Such a rule splits its limit into
/// fixed shares, and the ordinal says which share belongs to this member.
pub fn check_ordinal(rules: &[Rule], ordinal: Option<u32>, map: &MapReader<'_, '_>) {
    // Only a strict pace has a number of members.
    let strict = rules.iter().find(|rule| rule.pace.members().is_some());
    if let Some(rule) = strict
        && ordinal.is_none()
    {
        let text = format!(
            "rule {} is pace=strict, so each member needs a unique ordinal; set \
             runtime.member_place to 0 on the first member, 1 on the next, and so on",
            rule.name
        );
        map.problem("runtime", text);
    }
}
