//! Finds the API server and credentials, from a pod's service account or a kubeconfig.
//!
//! The environment is captured up front, because nginx clears it in its workers. Files are read on
//! every reconnect, so that rotated tokens and certificates take effect.

use std::net::IpAddr;
use std::path::PathBuf;

use http::uri::Authority;

use super::connection::{Connection, access};
use super::kubeconfig::{self, Connect};
use super::names::is_label;
use super::pod;
use crate::error::{DiscoveryError, root_cause};

/// Where a pod finds its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The address of the API server, as a pod's environment gives it.
#[derive(Clone, Debug)]
struct ApiServer {
    host: String,
    port: String,
}

/// The Kubernetes environment of this process: API server, credentials, namespace and pod IPs.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The API server, in a pod.
    server: Option<ApiServer>,
    /// The directory of the service account, with its token, CA and namespace.
    account: PathBuf,
    /// The files in `KUBECONFIG`, which are merged.
    kubeconfig: Vec<PathBuf>,
    /// `~/.kube/config`.
    at_home: Option<PathBuf>,
    /// Connects using kubeconfig files; `None` unless `with_kubeconfig` has enabled them.
    connector: Option<Connect>,
    /// `POD_NAMESPACE`, which overrides the namespace of the credentials.
    namespace: Option<String>,
    /// From `POD_IP` and `POD_IPS`. Discovery recognises this member's own pod by them.
    pod_ips: Vec<IpAddr>,
    /// Warnings about invalid variables, for the caller to log.
    notices: Vec<String>,
}

impl Environment {
    /// Reads the environment of this process.
    pub fn here() -> Self {
        Environment::of(|name| std::env::var(name).ok())
    }

    /// Reads the environment through `variable`.
    pub fn of(variable: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| variable(name).filter(|text| !text.is_empty());
        let mut notices = Vec::new();
        let host = variable("KUBERNETES_SERVICE_HOST");
        let paths = variable("KUBECONFIG").unwrap_or_default();
        let paths = std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty());
        let namespace = variable("POD_NAMESPACE");
        if let Some(name) = &namespace
            && !is_label(name)
        {
            notices.push(format!(
                "POD_NAMESPACE is {name:?}, which is not a valid namespace and is ignored. Set it \
                 from the field metadata.namespace"
            ));
        }
        let mut pod_ips = Vec::new();
        for name in ["POD_IP", "POD_IPS"] {
            for text in variable(name).unwrap_or_default().split(',') {
                match text.trim().parse() {
                    Ok(ip) if !pod_ips.contains(&ip) => pod_ips.push(ip),
                    Err(_) if !text.trim().is_empty() => notices.push(format!(
                        "{name} has {text:?}, which is not an IP address and is ignored. Set it \
                         from the field status.podIP (or podIPs)"
                    )),
                    _ => {}
                }
            }
        }
        let account = variable("KUBERNETES_SERVICE_ACCOUNT");
        let home = variable("HOME").map(PathBuf::from);
        Environment {
            server: host
                .zip(variable("KUBERNETES_SERVICE_PORT"))
                .map(|(host, port)| ApiServer { host, port }),
            account: PathBuf::from(account.unwrap_or(ACCOUNT.to_owned())),
            kubeconfig: paths.collect(),
            at_home: home.map(|home| home.join(".kube/config")),
            connector: None,
            namespace: namespace.filter(|name| is_label(name)),
            pod_ips,
            notices,
        }
    }

    /// Enables kubeconfig files. `KUBECONFIG` takes precedence over the service account, and
    /// `~/.kube/config` is the last resort.
    pub fn with_kubeconfig(mut self) -> Self {
        self.connector = Some(kubeconfig::connect);
        self
    }

    /// The pod's addresses, primary family first.
    pub(crate) fn pod_ips(&self) -> &[IpAddr] {
        &self.pod_ips
    }

    /// Warnings about environment variables that were invalid and ignored.
    pub fn notices(&self) -> &[String] {
        &self.notices
    }

    /// Builds a client and determines the member's own namespace. It uses the first that applies of
    /// `KUBECONFIG`, the pod's service account and `~/.kube/config`.
    pub(super) async fn connect(&self) -> Result<Connection, DiscoveryError> {
        let mut connection = match (self.connector, &self.server, &self.at_home) {
            (Some(connect), ..) if !self.kubeconfig.is_empty() => {
                connect(self.kubeconfig.clone()).await?
            }
            (_, Some(server), _) => self.in_cluster(&server.host, &server.port)?,
            (Some(connect), _, Some(path)) if path.exists() => connect(vec![path.clone()]).await?,
            (connector, ..) => return Err(access(no_cluster_message(connector.is_some()))),
        };
        if let Some(namespace) = &self.namespace {
            connection.namespace = namespace.clone();
        }
        Ok(connection)
    }

    /// Connects using the pod's service account.
    fn in_cluster(&self, host: &str, port: &str) -> Result<Connection, DiscoveryError> {
        let host = match host.parse::<IpAddr>() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]"),
            _ => host.to_owned(),
        };
        let authority: Authority = format!("{host}:{port}").parse().map_err(|error| {
            access(format!(
                "KUBERNETES_SERVICE_HOST and _PORT, {host}:{port}: {error}"
            ))
        })?;
        // These are read here only to fail early, with advice on mounting the service account.
        for file in ["token", "ca.crt"] {
            self.read(file)?;
        }
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => self.read("namespace")?.trim().to_owned(),
        };
        let server = format!("https://{authority}/");
        let client = pod::client(authority, &self.account, &namespace).map_err(|error| {
            let why = root_cause(error.as_ref());
            access(format!("{}: {why}", self.account.join("ca.crt").display()))
        })?;
        Ok(Connection {
            client,
            namespace,
            server,
        })
    }

    fn read(&self, name: &str) -> Result<String, DiscoveryError> {
        let file = self.account.join(name);
        std::fs::read_to_string(&file).map_err(|error| {
            access(format!(
                "{}: {error}; the pod needs automountServiceAccountToken: true, and the process's \
                 user (for nginx, the workers' user) must be able to read the file \
                 (securityContext.fsGroup)",
                file.display()
            ))
        })
    }
}

fn no_cluster_message(with_kubeconfig: bool) -> String {
    let (unset, set) = if with_kubeconfig {
        (
            "neither KUBERNETES_SERVICE_HOST nor KUBECONFIG",
            ", set KUBECONFIG,",
        )
    } else {
        ("no KUBERNETES_SERVICE_HOST", "")
    };
    format!(
        "no cluster is known here: {unset} is set. Run in a pod{set} or remove the Kubernetes \
         settings"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(pairs: &[(&str, &str)]) -> Environment {
        let pairs: Vec<(String, String)> = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let found = move |name: &str| pairs.iter().find(|(key, _)| key == name).cloned();
        Environment::of(move |name| found(name).map(|(_, value)| value))
    }

    #[test]
    fn pod_ips_are_deduplicated_and_invalid_ones_reported() {
        let environment = environment(&[
            ("POD_IP", "10.0.0.7"),
            ("POD_IPS", "10.0.0.7,fd00::7"),
            ("POD_NAMESPACE", "Prod!"),
        ]);
        let ips: Vec<String> = environment
            .pod_ips()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(ips, ["10.0.0.7", "fd00::7"]);
        assert_eq!(environment.namespace, None);
        assert!(environment.notices()[0].contains("POD_NAMESPACE"));
        let odd = self::environment(&[("POD_IP", "$(POD_IP)")]);
        assert!(odd.pod_ips().is_empty());
        assert!(odd.notices()[0].contains("status.podIP"), "{odd:?}");
    }

    #[tokio::test]
    async fn without_a_cluster_the_message_says_what_to_set() {
        let error = environment(&[]).connect().await.err().unwrap().to_string();
        assert!(
            error.contains("no KUBERNETES_SERVICE_HOST is set. Run in a pod or"),
            "{error}"
        );
        let error = environment(&[]).with_kubeconfig().connect().await;
        let error = error.err().unwrap().to_string();
        assert!(error.contains("set KUBECONFIG"), "{error}");
        let gone = environment(&[("KUBECONFIG", "/nowhere/config")]).with_kubeconfig();
        let error = gone.connect().await.err().unwrap().to_string();
        assert!(error.contains("/nowhere/config"), "{error}");
        let pod = environment(&[
            ("KUBERNETES_SERVICE_HOST", "10.0.0.1"),
            ("KUBERNETES_SERVICE_PORT", "443"),
            ("KUBERNETES_SERVICE_ACCOUNT", "/nowhere"),
        ]);
        let error = pod.connect().await.err().unwrap().to_string();
        assert!(error.contains("/nowhere/token"), "{error}");
        assert!(error.contains("automountServiceAccountToken"), "{error}");
    }
}
