//! A handle for sending requests to a member while a scenario restarts or reloads members.

use std::net::SocketAddr;

use gabion_loader::rls::{self, RateLimitRequest};
use gabion_testkit::http;
use tonic::transport::Channel;

use crate::LabError;
use crate::member::{Door, request};

#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) door: Door,
    pub(crate) admin: SocketAddr,
    pub(crate) channel: Channel,
}

impl Client {
    /// Charges one hit to `key` under `rules`; for nginx, whose locations have one rule each, under
    /// the first. Returns the verdict and Remaining for each rule that was used.
    pub(crate) async fn hit(
        &self,
        rules: &[&str],
        key: &str,
    ) -> Result<(bool, Vec<u32>), LabError> {
        if self.door == Door::Nginx {
            let reply = http::get(self.admin, &format!("/{}?k={key}", rules[0]), &[]).await?;
            let remaining = reply
                .header("x-ratelimit-remaining")
                .and_then(|text| text.parse().ok());
            return match (reply.status, remaining) {
                (200 | 429, Some(remaining)) => Ok((reply.status == 200, vec![remaining])),
                other => Err(LabError::Odd(format!("nginx answered with {other:?}"))),
            };
        }
        let descriptors = rules
            .iter()
            .flat_map(|rule| request(rule, key, 1).descriptors);
        let call = RateLimitRequest {
            descriptors: descriptors.collect(),
            ..request(rules[0], key, 1)
        };
        let answer = rls::should_rate_limit(self.channel.clone(), call).await?;
        let remaining = answer.statuses.iter().map(|status| status.limit_remaining);
        Ok((answer.overall_code == rls::CODE_OK, remaining.collect()))
    }

    /// The over-admission bound that the member reports for each rule, by name.
    pub(crate) async fn bounds(&self) -> Result<Vec<(String, u64)>, LabError> {
        let (path, pointer) = match self.door {
            Door::Gabiond => ("/rules", ""),
            Door::Nginx => ("/snapshot", "/zones/0/rules"),
        };
        let page = http::get_json(self.admin, path).await?;
        let rules = page.pointer(pointer).and_then(|rules| rules.as_array());
        let rules = rules.ok_or_else(|| LabError::Odd(format!("{path} lists no rules")))?;
        let bounds = rules.iter().filter_map(|rule| {
            Some((
                rule["name"].as_str()?.to_owned(),
                rule["over_admission"]["bound_hits"].as_u64()?,
            ))
        });
        Ok(bounds.collect())
    }

    pub(crate) async fn is_ready(&self) -> Result<bool, LabError> {
        Ok(http::get(self.admin, "/readyz", &[]).await?.status == 200)
    }
}
