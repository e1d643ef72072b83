//! What the environment variables of envoyproxy/ratelimit mean for this process.
//!
//! A variable that has a native counterpart is translated into a `GABION_*` variable, and so is
//! validated like any setting. The rest, such as header names and statistics, become fields of
//! [`Process`].
//!
//! The variables are read once, and only if the program is called as `ratelimit` or with
//! `--reference-env`.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use axum::http::HeaderName;
use bytes::Bytes;

use super::env::{Env, error};
use super::prometheus::Prometheus;
use super::stats::Stats;
use super::statsd::Statsd;
use crate::config::{RuntimeRoot, Variables};
use crate::limits::{CONNECTION_TIME_MAX_NS, CONNECTION_TIME_MIN_NS};
use crate::options::{DEFAULT_ROOT, Options};

/// The settings from the environment, which cannot change while the process runs.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(crate) options: Options,
    /// Whether the program was called as `ratelimit`. It then uses that service's defaults, and
    /// adds nothing to its responses. This is unrelated to exact limits.
    pub(super) exact: bool,
    /// The `GABION_*` variables that the reference service's imply.
    settings: Vec<Derived>,
    /// Set if files beside the directory of the rules are read too.
    runtime_root: Option<RuntimeRoot>,
    /// Names the variables that have no effect.
    pub(crate) notes: Vec<String>,
    /// The tracing filter for `LOG_LEVEL`; `None` leaves gabiond's default.
    pub(crate) log_filter: Option<String>,
    /// Whether JSON log lines use the reference service's field names.
    pub(crate) json_log: bool,
    /// Whether a month is a calendar month instead of 30 days.
    pub(crate) calendar_months: bool,
    /// The names of the limit, remaining and reset headers, if they are sent.
    pub(super) headers: Vec<Bytes>,
    /// Their names in the request to the upstream.
    pub(super) request_headers: Vec<Bytes>,
    /// Whether responses describe a limit of each unit of time.
    pub(super) per_unit_headers: bool,
    /// Whether statistics replace the dots in keys and values.
    pub(super) replaces_dots: bool,
    /// The address of the debug port, if it is served.
    pub(super) debug: Option<SocketAddr>,
    /// The statistics under the reference service's names; `None` with `DISABLE_STATS`.
    pub(crate) stats: Option<Stats>,
    pub(super) prometheus: Option<Prometheus>,
    pub(super) statsd: Option<Statsd>,
}

/// A `GABION_*` variable that one of the reference service's implies.
#[derive(Debug)]
struct Derived {
    name: String,
    value: String,
    /// The variable that it was derived from.
    source: &'static str,
}

/// `Some` if the program was called as `ratelimit`, with the command-line arguments that it
/// ignores.
pub(crate) type Alias = Option<Vec<String>>;

impl Process {
    /// Reads the environment. An error names the variable. The result lasts as long as the process.
    pub(crate) fn from_env(alias: &Alias) -> Result<&'static Process, String> {
        let env = &mut Env::of_process();
        let mut process = Process {
            options: Options::from_env()?,
            exact: alias.is_some(),
            ..Process::default()
        };
        process.read_rules(env)?;
        process.read_listeners(env)?;
        process.read_responses(env)?;
        process.read_logging(env)?;
        process.read_stats(env)?;
        process.yield_admin_port(env, crate::config::ADMIN_BIND);
        let unused = env.unused().join(", ");
        if !unused.is_empty() {
            process
                .notes
                .push(format!("these variables have no effect: {unused}"));
        }
        if let Some(ignored) = alias.as_ref().filter(|all| !all.is_empty()) {
            let note = format!("these arguments have no effect: {}", ignored.join(" "));
            process.notes.push(note);
        }
        Ok(Box::leak(Box::new(process)))
    }

    /// The address to bind. Go listens on both IP versions when it is given 0.0.0.0, so gabiond
    /// does the same when it is called as `ratelimit`.
    pub(super) fn dual_stack(&self, address: SocketAddr) -> SocketAddr {
        if address.ip().is_unspecified() && self.exact {
            return (Ipv6Addr::UNSPECIFIED, address.port()).into();
        }
        address
    }

    /// Adds the derived settings; `GABION_*` variables take precedence.
    pub(crate) fn apply(&self, variables: &mut Variables) {
        variables.xds = self.options.xds.as_ref().map(|xds| xds.files());
        variables.runtime_root.clone_from(&self.runtime_root);
        for Derived { name, value, .. } in &self.settings {
            variables.set_default(name, value);
        }
    }

    /// Makes an error about a derived setting name the variable that the operator set.
    pub(crate) fn name_sources(&self, mut message: String) -> String {
        for Derived { name, source, .. } in &self.settings {
            if std::env::var_os(name).is_none() {
                message = message.replace(&error(name, ""), &error(source, ""));
            }
        }
        message
    }

    fn set(&mut self, setting: &str, value: impl ToString, source: &'static str) {
        self.settings.push(Derived {
            name: format!("GABION_{setting}"),
            value: value.to_string(),
            source,
        });
    }

    /// Derives where the rules are and how they are read. With an xDS server, `delegate` marks the
    /// variables that the xDS client reads, so that they are not reported as unused.
    fn read_rules(&mut self, env: &mut Env) -> Result<(), String> {
        let mut directory = PathBuf::from(DEFAULT_ROOT);
        if self.options.xds.is_some() {
            env.delegate(&["CONFIG_GRPC_XDS_", "XDS_CLIENT_MAX_", "FORCE_START_"]);
            env.delegate(&[
                "XDS_CLIENT_BACKOFF_INITIAL_",
                "XDS_CLIENT_BACKOFF_MAX_",
                "XDS_CLIENT_BACKOFF_JITTER",
            ]);
        } else {
            directory = env.get("RUNTIME_ROOT").map_or(directory, PathBuf::from);
            directory.push(env.text("RUNTIME_SUBDIRECTORY", "").trim_start_matches('/'));
            let name = env.text("RUNTIME_APPDIRECTORY", "config");
            let name = name.trim_start_matches('/');
            const WATCH: &str = "RUNTIME_WATCH_ROOT";
            let reads_root = !env.has(&[WATCH]) || env.flag(WATCH)?;
            if reads_root && !env.has(&["GABION_REFERENCE_DIRECTORY"]) {
                self.runtime_root = RuntimeRoot::new(&directory, name);
            }
            directory.push(name);
        }
        // The setting is required even with xDS, whose resources then replace the directory.
        self.set("REFERENCE_DIRECTORY", directory.display(), "RUNTIME_ROOT");
        for (setting, name) in [
            ("REFERENCE_IGNORE_DOT_FILES", "RUNTIME_IGNOREDOTFILES"),
            ("REFERENCE_MERGE_DOMAINS", "MERGE_DOMAIN_CONFIG"),
            ("REFERENCE_SHADOW_MODE", "SHADOW_MODE"),
            ("REFERENCE_QUOTA_MODE", "QUOTA_MODE"),
        ] {
            self.set(setting, env.flag(name)?, name);
        }
        const CALENDAR: &str = "USE_CALENDAR_MONTH_RATE_LIMIT";
        self.calendar_months = env.flag(CALENDAR)?;
        if self.calendar_months {
            self.set("REFERENCE_CALENDAR_MONTHS", true, CALENDAR);
        }
        Ok(())
    }

    fn read_listeners(&mut self, env: &mut Env) -> Result<(), String> {
        if let Some(path) = env.get("GRPC_UDS") {
            let path = std::path::absolute(path).map_err(|why| error("GRPC_UDS", why))?;
            self.set("ENVOY_BIND", format!("unix:{}", path.display()), "GRPC_UDS");
        } else if !env.has(&["GABION_ENVOY_BIND"]) {
            self.set(
                "ENVOY_BIND",
                self.dual_stack(env.address("GRPC_", 8081)?),
                "GRPC_PORT",
            );
        }
        if !env.has(&["GABION_JSON_BIND"]) {
            self.set("JSON_BIND", self.dual_stack(env.address("", 8080)?), "PORT");
        }
        if self.exact || env.has(&["DEBUG_HOST", "DEBUG_PORT"]) {
            self.debug = Some(env.address("DEBUG_", 6070)?);
        }
        if env.flag("GRPC_SERVER_USE_TLS")? {
            for (setting, name) in [
                ("TLS_CERT_FILE", "GRPC_SERVER_TLS_CERT"),
                ("TLS_KEY_FILE", "GRPC_SERVER_TLS_KEY"),
                ("TLS_CLIENT_CA_FILE", "GRPC_CLIENT_TLS_CACERT"),
            ] {
                // The server's certificate and key are required, and the clients' CA is optional.
                if name.starts_with("GRPC_SERVER") || env.has(&[name]) {
                    let path = env.required(name, "GRPC_SERVER_USE_TLS")?;
                    std::fs::metadata(&path)
                        .map_err(|why| error(name, format!("{path}: {why}")))?;
                    self.set(setting, path, name);
                }
            }
            env.delegate(&["GRPC_CLIENT_TLS_SAN"]);
        }
        const AGE: &str = "GRPC_MAX_CONNECTION_AGE";
        let age = match env.duration(AGE)?.map(|age| age.as_nanos()) {
            Some(0) => Some("off".to_owned()),
            Some(ns) => Some(format!(
                "{}ns",
                ns.clamp(CONNECTION_TIME_MIN_NS.into(), CONNECTION_TIME_MAX_NS.into())
            )),
            // The reference service's default.
            None => self.exact.then(|| "24h".to_owned()),
        };
        if let Some(age) = age {
            self.set("SERVER_MAX_CONNECTION_AGE", age, AGE);
            env.delegate(&["GRPC_MAX_CONNECTION_AGE_GRACE"]);
        }
        Ok(())
    }

    fn read_responses(&mut self, env: &mut Env) -> Result<(), String> {
        const HEADERS: &str = "LIMIT_RESPONSE_HEADERS_ENABLED";
        const METADATA: &str = "RESPONSE_DYNAMIC_METADATA";
        let headers = env.flag(HEADERS)?;
        // gabiond's own headers are added too, unless it must answer exactly as that service does.
        let native = if headers && !self.exact {
            "always"
        } else {
            "off"
        };
        self.set("RESPONSE_HEADERS", native, HEADERS);
        if headers {
            self.headers = header_names(env, "LIMIT")?;
        }
        if env.flag("LIMIT_REQUEST_HEADERS_ENABLED")? {
            self.request_headers = header_names(env, "LIMIT_REQUEST")?;
        }
        self.per_unit_headers = env.flag("LIMIT_PER_UNIT_HEADERS_ENABLED")?;
        let metadata = if env.flag(METADATA)? {
            "always,reference"
        } else {
            "off"
        };
        self.set("DYNAMIC_METADATA", metadata, METADATA);
        Ok(())
    }

    fn read_logging(&mut self, env: &mut Env) -> Result<(), String> {
        let levels = "one of: trace, debug, info, warn, error, fatal, panic";
        let filter = env.parse("LOG_LEVEL", levels, |text| {
            match &*text.to_ascii_lowercase() {
                "panic" | "fatal" | "error" => Some("error"),
                "warn" | "warning" => Some("warn"),
                "info" => Some("info"),
                // Sample manifests set these, and the libraries would log every HTTP/2 frame.
                "debug" => Some("info,gabion=debug"),
                "trace" => Some("info,gabion=trace"),
                _ => None,
            }
        })?;
        let filter = filter.or(self.exact.then_some("warn"));
        // Start-up warnings have their own target, which no level hides.
        self.log_filter = filter.map(|filter| format!("{filter},{}=warn", super::TARGET));
        match &*env.text("LOG_FORMAT", "text").to_ascii_lowercase() {
            "json" => {
                self.json_log = !env.has(&["GABION_LOG_FORMAT"]);
                self.set("LOG_FORMAT", "json", "LOG_FORMAT");
            }
            "text" => {}
            _ => self
                .notes
                .push(error("LOG_FORMAT", "it is not json, so logs are text")),
        }
        if env.flag("TRACING_ENABLED")? {
            env.delegate(&["TRACING_"]);
        }
        Ok(())
    }

    fn read_stats(&mut self, env: &mut Env) -> Result<(), String> {
        let near_ratio = env.parse("NEAR_LIMIT_RATIO", "a ratio such as 0.8", |text| {
            text.parse::<f32>().ok().filter(|ratio| *ratio >= 0.0)
        })?;
        self.replaces_dots = env.flag("SANITIZE_DESCRIPTOR_METRIC_DOTS")?;
        if env.flag("DISABLE_STATS")? {
            return Ok(());
        }
        self.stats = Some(Stats::new(near_ratio.unwrap_or(0.8)));
        self.prometheus = Prometheus::read(env)?;
        self.statsd = Statsd::read(env, self.exact && self.prometheus.is_none())?;
        Ok(())
    }

    /// Turns the admin API off if its default port is taken. The reference service has no such
    /// port, so a deployment that works with that service must not fail to start because of it.
    fn yield_admin_port(&mut self, env: &Env, admin: SocketAddr) {
        if env.has(&["GABION_ADMIN_BIND"]) {
            return;
        }
        let listeners = self
            .settings
            .iter()
            .filter_map(|setting| setting.value.parse::<SocketAddr>().ok());
        let prometheus = self.prometheus.as_ref().map(|exporter| exporter.address);
        let mut in_use = listeners.chain(self.debug).chain(prometheus);
        // The port is taken if one of this process's own listeners will use it. Under the name
        // `ratelimit`, a trial bind also looks for another process.
        let is_own = in_use.any(|address| address.port() == admin.port());
        if is_own || (self.exact && std::net::TcpListener::bind(admin).is_err()) {
            self.set("ADMIN_BIND", "off", "GABION_ADMIN_BIND");
            let why = format!("{admin} is taken, so the admin API is off; set another address");
            self.notes.push(error("GABION_ADMIN_BIND", why));
        }
    }
}

/// The names of the limit, remaining and reset headers.
fn header_names(env: &mut Env, prefix: &str) -> Result<Vec<Bytes>, String> {
    let mut names = Vec::new();
    for word in ["Limit", "Remaining", "Reset"] {
        let variable = format!("{prefix}_{}_HEADER", word.to_ascii_uppercase());
        let name = env.parse(&variable, "a header name", |text| {
            text.parse::<HeaderName>().ok().map(|_| text.to_owned())
        })?;
        names.push(name.unwrap_or(format!("RateLimit-{word}")).into());
    }
    Ok(names)
}

#[test]
fn a_taken_admin_port_turns_the_admin_api_off() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = taken.local_addr().unwrap();
    for (exact, debug, off) in [(true, None, 1), (false, Some(admin), 1), (false, None, 0)] {
        let mut process = Process {
            exact,
            debug,
            ..Process::default()
        };
        process.yield_admin_port(&Env::of_process(), admin);
        assert_eq!((process.settings.len(), process.notes.len()), (off, off));
    }
}
