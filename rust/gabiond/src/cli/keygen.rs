//! `gabiond keygen`: creates gossip keys in a directory, or in the Helm chart's Secret.
//!
//! There are two: the key that signs gossip, and the counter secret that hashes descriptors into
//! keys. All members must share both, so existing keys are always kept and the command can be
//! repeated.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use gabion_driver::StateFile;
use gabion_support::files;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{Api, ListParams, PostParams};

type Fallible<T> = Result<T, Box<dyn Error>>;

/// Where the chart and the nginx manifests mount the Secret, as the volume `keys`.
const MOUNT: &str = "/etc/gabion-keys";

#[derive(Debug, clap::Args)]
pub(super) struct Keygen {
    /// The directory for gossip.keys and counters.secret, which get mode 0640.
    #[arg(required_unless_present = "secret", conflicts_with = "secret")]
    directory: Option<PathBuf>,
    /// Take the counter secret from the state file of a member that has run without gossip, so that
    /// its quotas survive when it joins a cluster.
    #[arg(long, value_name = "FILE", requires = "directory")]
    from_state: Option<PathBuf>,
    /// From inside a pod, create this Kubernetes Secret instead.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    secret: Option<String>,
    /// With --secret: the members' gabion/cluster label. If those members already run without a
    /// gossip key, the Secret is left empty.
    #[arg(long, value_name = "ID", requires = "secret")]
    cluster: Option<String>,
    /// With --secret: copy the Secret from this namespace, if it exists there. May be repeated.
    #[arg(long = "peer-namespace", value_name = "NAME", requires = "secret")]
    peer_namespaces: Vec<String>,
}

impl Keygen {
    pub(super) fn run(self) -> Result<String, String> {
        if let Some(directory) = &self.directory {
            return write_files(directory, self.from_state.as_deref()).map_err(|error| {
                format!("cannot create keys in {}: {error}", directory.display())
            });
        }
        let (name, cluster) = self.secret.zip(self.cluster).unwrap_or_default();
        let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
        runtime
            .block_on(create_secret(&name, &cluster, &self.peer_namespaces))
            .map_err(|error| format!("cannot create the Secret {name}: {}", explain(&*error)))
    }
}

/// The error's text, with its cause and a remedy if the API server could not be reached.
fn explain(error: &(dyn Error + 'static)) -> String {
    let Some(kube::Error::Service(_)) = error.downcast_ref() else {
        return error.to_string();
    };
    let causes = std::iter::successors(Some(error), |&error| error.source());
    format!(
        "the Kubernetes API server cannot be reached: {}. In a default-deny namespace, set \
         networkPolicy.egress=true",
        causes.last().unwrap_or(error)
    )
}

/// The setting, file name and random content of each key file.
pub(super) fn new_keys() -> Fallible<[(&'static str, &'static str, String); 2]> {
    // 32 bytes for the signing key, whose id is 1, and 16 for the counter secret.
    let mut bytes = [0; 48];
    getrandom::fill(&mut bytes).map_err(|error| error.to_string())?;
    let hex = bytes.map(|byte| format!("{byte:02x}")).concat();
    let (key, secret) = hex.split_at(64);
    Ok([
        ("auth_key_file", "gossip.keys", format!("1:{key}\n")),
        ("key_secret_file", "counters.secret", format!("{secret}\n")),
    ])
}

/// The content for `secret_file` that keeps the counts of a state file.
fn secret_of_state(state_file: &Path, secret_file: &Path) -> Fallible<String> {
    let state_name = state_file.display();
    File::open(state_file).map_err(|error| format!("{state_name}: {error}"))?;
    let secret = StateFile::new(state_file, None).stored_secret().ok_or_else(|| {
        format!(
            "{state_name} has no counter secret; only the state file of a member without gossip \
             and without a secret file has one"
        )
    })?;
    if secret_file.try_exists()? && files::named(secret_file, files::key_secret)? != secret {
        let text = format!(
            "{} has another secret than {state_name}; remove it first, unless members use it",
            secret_file.display()
        );
        return Err(text.into());
    }
    Ok(format!("{:032x}\n", u128::from_be_bytes(secret)))
}

fn write_files(directory: &Path, state_file: Option<&Path>) -> Fallible<String> {
    let mut keys = new_keys()?;
    if let Some(state_file) = state_file {
        let [_, (_, name, content)] = &mut keys;
        *content = secret_of_state(state_file, &directory.join(name))?;
    }
    fs::create_dir_all(directory)?;
    let mut report = String::new();
    for (_, name, content) in keys {
        let path = directory.join(name);
        if path.try_exists()? {
            report += &format!("kept {}\n", path.display());
            continue;
        }
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o640)
            .open(&path)?;
        if let Err(error) = file
            .write_all(content.as_bytes())
            .and_then(|()| file.sync_all())
        {
            fs::remove_file(&path)?; // the next run must not keep half a key
            return Err(error.into());
        }
        report += &format!("created {}\n", path.display());
    }
    Ok(report)
}

/// Creates the Secret in this pod's namespace, unless it exists. If one of the `peers` namespaces
/// has the Secret, that is copied. Otherwise the new Secret has new keys, or is empty if members
/// already run without keys, since members with keys could not gossip with them.
async fn create_secret(name: &str, cluster: &str, peers: &[String]) -> Fallible<String> {
    let client = kube::Client::try_from(kube::Config::incluster()?)?;
    let own = client.default_namespace().to_owned();
    let members = ListParams::default().labels(&format!("gabion/cluster={cluster}"));
    let mut found = None;
    let mut pods = Vec::new();
    // The first Secret that is found wins, so this pod's own namespace comes first.
    for namespace in std::iter::once(&own).chain(peers) {
        let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
        found = found.or(secrets.get_opt(name).await?);
        let api = Api::<Pod>::namespaced(client.clone(), namespace);
        pods.extend(api.list(&members).await?);
    }
    let mut secret = Secret::default();
    secret.metadata.name = Some(name.to_owned());
    let outcome = match found {
        Some(found) if found.metadata.namespace.as_ref() == Some(&own) => {
            return Ok(format!("kept the Secret {name}\n"));
        }
        Some(found) => {
            secret.data = found.data;
            "as a copy from another namespace"
        }
        None if runs_without_keys(&pods) => "WITHOUT KEYS, because running members have none",
        None => {
            secret.string_data = Some(secret_entries()?);
            "with new keys"
        }
    };
    Api::<Secret>::namespaced(client, &own)
        .create(&PostParams::default(), &secret)
        .await?;
    Ok(format!("created the Secret {name} {outcome}\n"))
}

/// The keys, and the gabiond settings and nginx directives that enable them. An empty Secret has
/// neither, so the same manifests serve a cluster without keys.
fn secret_entries() -> Fallible<BTreeMap<String, String>> {
    let mut entries = BTreeMap::new();
    let mut directives = String::new();
    for (setting, name, content) in new_keys()? {
        entries.insert(name.to_owned(), content);
        entries.insert(setting.to_owned(), format!("{MOUNT}/{name}"));
        directives += &format!("gabion_{setting} {MOUNT}/{name};\n");
    }
    entries.insert("nginx.conf".to_owned(), directives);
    Ok(entries)
}

/// Whether a pod needs the Secret to start: `Some(false)` if its mount is optional, and `None` if
/// it mounts no Secret.
fn requires_keys(pod: &Pod) -> Option<bool> {
    let volumes = pod.spec.as_ref()?.volumes.as_ref()?;
    let keys = volumes.iter().find(|volume| volume.name == "keys")?;
    Some(keys.secret.as_ref()?.optional != Some(true))
}

/// Whether keys would split a running cluster: some member mounts none, and none requires them.
fn runs_without_keys(pods: &[Pod]) -> bool {
    let running = pods.iter().filter(|pod| {
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        phase == Some("Running") && pod.metadata.deletion_timestamp.is_none()
    });
    let required: Vec<_> = running.map(requires_keys).collect();
    required.contains(&None) && !required.contains(&Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_api_server_is_named_with_the_remedy() {
        let text = explain(&kube::Error::Service("timed out".into()));
        assert!(text.contains("cannot be reached: timed out. "), "{text}");
        assert!(text.ends_with("networkPolicy.egress=true"), "{text}");
        assert_eq!(explain(&std::io::Error::other("no token")), "no token");
    }
}
