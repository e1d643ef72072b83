//! Requests, zero-hit checks and admin calls, each with the period in which it was answered.

use std::net::SocketAddr;
use std::ops::Range;

use gabion_envoy_e2e::AnyError;
use gabion_loader::rls::{Descriptor, Entry, RateLimitRequest, UInt64Value, should_rate_limit};
use gabion_testkit::ShiftedClock;
use gabion_testkit::raw::{Connection, Response};
use gabion_testkit::wait::block_on;
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::operations::cluster::{Addresses, MEMBERS, is_nginx};
use crate::operations::config::ADMIN_TOKEN;
use crate::operations::policy::{Rule, Source};

/// How far a member's cluster clock may be from the host's.
const CLOCK_ERROR_NS: u64 = 25_000_000;

/// The result of `action`, and the times that members' clocks can have shown meanwhile.
pub(crate) fn timed<T>(clock: &ShiftedClock, action: impl FnOnce() -> T) -> (T, Range<u64>) {
    let start = clock.now_ns() - CLOCK_ERROR_NS;
    (action(), start..clock.now_ns() + CLOCK_ERROR_NS)
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Quota {
    pub(crate) limit: i64,
    pub(crate) remaining: i64,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) admitted: bool,
    /// `None` if no rule was applied.
    pub(crate) quota: Option<Quota>,
    pub(crate) during: Range<u64>,
}

pub(crate) struct Client {
    members: [Addresses; 4],
    envoy: Connection,
    pub(crate) clock: ShiftedClock,
}

impl Client {
    pub(crate) fn new(
        members: [Addresses; 4],
        envoy: SocketAddr,
        clock: ShiftedClock,
    ) -> Result<Self, AnyError> {
        let envoy = Connection::to(envoy)?;
        Ok(Self {
            members,
            envoy,
            clock,
        })
    }

    /// Sends one request to nginx, or through Envoy to gabiond. `headers` go to Envoy only.
    pub(crate) fn hit(
        &mut self,
        member: usize,
        rule: &Rule,
        key: &str,
        headers: &str,
    ) -> Result<Answer, AnyError> {
        let (response, during) = timed(&self.clock, || {
            if is_nginx(member) {
                return call(
                    self.members[member].service,
                    &format!("GET /{}?k={key}", rule.name),
                );
            }
            let line = format!(
                "GET /{}/{}/{}",
                MEMBERS[member],
                rule.domain,
                rule.descriptor_key()
            );
            Ok(self
                .envoy
                .request(&line, &format!("x-value-0: {key}\r\n{headers}"))?)
        });
        let response = response?;
        if ![200, 429].contains(&response.status) {
            return Err(format!("{}: {response:?}", MEMBERS[member]).into());
        }
        // Envoy appends the window to the limit.
        let number = |name| response.header(name)?.split(',').next()?.parse().ok();
        let quota = number("x-ratelimit-limit").zip(number("x-ratelimit-remaining"));
        Ok(Answer {
            admitted: response.status == 200,
            quota: quota.map(|(limit, remaining)| Quota { limit, remaining }),
            during,
        })
    }

    /// Has Envoy ask a gabiond to refund one hit.
    pub(crate) fn refund(&mut self, member: usize, rule: &Rule, key: &str) -> Result<(), AnyError> {
        let line = format!(
            "GET /{}/{}/{}/refund",
            MEMBERS[member], rule.domain, rule.name
        );
        let response = self
            .envoy
            .request(&line, &format!("x-value-0: {key}\r\n"))?;
        match response.header("x-ratelimit-remaining") {
            Some(_) => Ok(()),
            None => Err(format!("{line}: {response:?}").into()),
        }
    }

    /// What remains for keys of one domain and source, without charging them.
    pub(crate) fn read(&self, member: usize, keys: &[(&Rule, &str)]) -> Result<Vec<i64>, AnyError> {
        // Once an xDS rule has seen a zero-hit check it counts denied requests, as the reference
        // service does. That shows only after a raise, which tenants never get.
        let remaining = match is_nginx(member) || keys[0].0.source == Source::Xds {
            true => self.explain(member, keys)?,
            false => self.check(member, keys)?,
        };
        if remaining.len() != keys.len() {
            return Err(format!("{} has not answered for every key", MEMBERS[member]).into());
        }
        Ok(remaining)
    }

    fn explain(&self, member: usize, keys: &[(&Rule, &str)]) -> Result<Vec<i64>, AnyError> {
        let mut path = format!("/explain?hits=0&domain={}", keys[0].0.domain);
        path.extend(
            keys.iter()
                .map(|(rule, key)| format!("&descriptor={}={key}", rule.descriptor_key())),
        );
        let body: Value = serde_json::from_str(&self.admin(member, "GET", &path)?)?;
        let remaining = |(descriptor, (rule, _)): (&Value, &(&Rule, _))| {
            let mut rules = descriptor["rules"].as_array()?.iter();
            let applied = rules.find(|rule| rule["applies"] == true)?;
            // A `gabion_limit_req_zone` is explained with its largest burst.
            let used = applied["limit"].as_i64()? - applied["remaining"].as_i64()?;
            Some(i64::from(rule.limit()) - used)
        };
        let descriptors = body["descriptors"].as_array().into_iter().flatten();
        Ok(descriptors.zip(keys).filter_map(remaining).collect())
    }

    fn check(&self, member: usize, keys: &[(&Rule, &str)]) -> Result<Vec<i64>, AnyError> {
        let descriptor = |(rule, key): &(&Rule, &str)| Descriptor {
            entries: vec![Entry {
                key: rule.descriptor_key().to_owned(),
                value: (*key).to_owned(),
            }],
            hits_addend: Some(UInt64Value { value: 0 }),
        };
        let request = RateLimitRequest {
            domain: keys[0].0.domain.clone(),
            descriptors: keys.iter().map(descriptor).collect(),
            hits_addend: 0,
        };
        let endpoint = Endpoint::from_shared(format!("http://{}", self.members[member].service))?;
        let call = async {
            Ok::<_, AnyError>(should_rate_limit(endpoint.connect().await?, request).await?)
        };
        let statuses = block_on(call)?.statuses;
        Ok(statuses.iter().map(|s| s.limit_remaining.into()).collect())
    }

    /// Calls the admin API; returns the body of a 200.
    pub(crate) fn admin(
        &self,
        member: usize,
        method: &str,
        path: &str,
    ) -> Result<String, AnyError> {
        let prefix = if is_nginx(member) { "/admin" } else { "" };
        let response = call(
            self.members[member].admin,
            &format!("{method} {prefix}{path}"),
        )?;
        if response.status != 200 {
            return Err(format!("{}: {method} {path}: {response:?}", MEMBERS[member]).into());
        }
        Ok(response.body)
    }
}

/// One request on its own connection.
pub(crate) fn call(to: SocketAddr, line: &str) -> Result<Response, AnyError> {
    let headers = format!("Connection: close\r\nAuthorization: Bearer {ADMIN_TOKEN}\r\n");
    let response = Connection::to(to).and_then(|mut one| one.request(line, &headers));
    Ok(response.map_err(|error| format!("{to}: {line}: {error}"))?)
}
