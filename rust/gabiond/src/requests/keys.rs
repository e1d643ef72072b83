//! Reads the usage of one key, or resets the key, through the admin API.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::request::Parts;
use gabion::runtime::serve_trusted;
use gabion_admin::api::{Request, Response};
use gabion_rule::Matching;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::body::Key;
use super::{Reply, find_rule};
use crate::forward_auth::select;
use crate::member::Member;

/// Needs no token, since a check tells its caller the same figures.
pub(super) async fn usage(member: &Arc<Member>, body: &[u8]) -> Result<Reply, Reply> {
    let key: Key = serde_json::from_slice(body)?;
    let request = key.admin_request(member, b"GET", b"/usage")?;
    let page = page_of(serve_trusted(Arc::clone(member), request).await)?;
    // The page has a row for each rule that shares the counters.
    let mut rows = page["usage"].as_array().into_iter().flatten();
    let Some(row) = rows.find(|row| row["rule"] == *key.rule) else {
        let error = "the rule does not count such a key";
        return Err(Reply::error(StatusCode::NOT_FOUND, "unknown_key", error));
    };
    let usage = json!({
        "used": row["used"],
        "limit": row["limit"],
        "remaining": row["remaining"],
        "reset": row["reset_s"],
    });
    Ok(Reply::new(StatusCode::OK, &usage))
}

/// Needs the admin token, unless only the member's own user can reach the port.
pub(super) async fn reset(member: &Arc<Member>, body: &[u8], head: &Parts) -> Result<Reply, Reply> {
    let key: Key = serde_json::from_slice(body)?;
    let mut request = key.admin_request(member, b"POST", b"/reset")?;
    if !member.has_private_socket() {
        request.authorization = Request::from_http(head).authorization;
        let admitted = member.guard().with_access(|access| access.admit(&request));
        if let Err(refusal) = admitted {
            return Err(error_of(&refusal));
        }
    }
    let page = page_of(serve_trusted(Arc::clone(member), request).await)?;
    Ok(Reply::new(StatusCode::OK, &json!({"found": page["found"]})))
}

impl Key {
    fn admin_request(&self, member: &Member, method: &[u8], path: &[u8]) -> Result<Request, Reply> {
        let policy = member.limiter().policy();
        let rule = find_rule(policy.rules(), &self.domain, &self.rule)?;
        let escaped = |text| percent_encode(text, NON_ALPHANUMERIC);
        let mut query = format!(
            "literal=true&limiter={}&domain={}",
            escaped(rule.limiter.as_bytes()),
            escaped(self.domain.as_bytes())
        );
        // A rule that matches whole descriptors takes no attribute beyond its key.
        let is_read = |name: &[u8]| {
            let mut parts = rule.descriptors.iter();
            rule.matching == Matching::Request || parts.any(|part| part.key == name)
        };
        let all = &self.attributes.0;
        // A check selects these attributes from the others, with the path in its normal form.
        let mut subset = None;
        let is_implied = rule.is_match_implied && rule.matching != Matching::Request;
        if is_implied && rule.descriptors.len() < all.len() {
            let keys = Vec::from_iter(rule.descriptors.iter().map(|part| part.key.clone()));
            subset = select(all, &keys);
        }
        let entries = subset.as_ref().unwrap_or(all);
        for entry in entries.iter().filter(|entry| is_read(&entry.key)) {
            let _ = write!(
                query,
                "&entry={}%3D{}",
                escaped(&entry.key),
                escaped(&entry.value)
            );
        }
        Ok(Request::new(method, path, query.as_bytes(), |_| None))
    }
}

fn page_of(response: Response) -> Result<Value, Reply> {
    if response.status != StatusCode::OK {
        return Err(error_of(&response));
    }
    Ok(serde_json::from_str(&response.body)?)
}

/// An error has the same form in both APIs, but a reply must fit on one line.
fn error_of(response: &Response) -> Reply {
    let status = StatusCode::from_u16(response.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let error: Value = serde_json::from_str(&response.body).unwrap_or_default();
    Reply::new(status, &error)
}
