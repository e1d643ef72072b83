//! The demo's last line: a parallel burst of logins against a small limit, with each pace.

use gabion_loader::rls::charge;
use gabion_testkit::{http, wait};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::AnyError;
use crate::cluster::{Cluster, MEMBERS};
use crate::measure::connect;

/// The limit of both login rules.
const LIMIT: usize = 5;
const ATTEMPTS: usize = 64;
/// `RateLimitResponse.Code.OK`.
const OK: i32 = 1;

/// Prints what each pace admits. Returns a failure if `exact` missed the limit without a lapse.
pub(crate) async fn show(cluster: &Cluster) -> Result<Option<String>, AnyError> {
    let has_all_owners = || async {
        let states = states(cluster).await?;
        let is_complete = |exact: &Value| {
            let mut limiters = exact["limiters"].as_object().into_iter().flatten();
            exact["owners"].as_array().map(Vec::len) == Some(MEMBERS)
                && limiters.all(|(_, limiter)| limiter["reason"].is_null())
        };
        let complete = states.iter().all(is_complete).then_some(());
        complete.ok_or_else(|| AnyError::from("the members do not agree on the owners"))
    };
    wait::retry(has_all_owners).await?;
    let fast = burst(cluster, "login_fast").await?;
    let exact = burst(cluster, "login_exact").await?;
    println!(
        "\n{ATTEMPTS} parallel logins at a limit of {LIMIT}: pace=fast admitted {fast}, \
         pace=exact admitted {exact}."
    );
    let lapses = |exact: &Value| {
        let causes = ["timeout", "no_owner", "overloaded"].into_iter();
        Vec::from_iter(causes.filter_map(|cause| exact["decisions"][cause].as_u64()))
    };
    let lapses: u64 = states(cluster).await?.iter().flat_map(lapses).sum();
    if lapses > 0 {
        println!("On this busy machine, {lapses} got no answer in time and were decided locally.");
    }
    let failure = format!("pace=exact admitted {exact} logins at a limit of {LIMIT}");
    Ok((exact != LIMIT && lapses == 0).then_some(failure))
}

/// Each member's `exact` status.
async fn states(cluster: &Cluster) -> Result<Vec<Value>, AnyError> {
    let mut all = vec![cluster.nginx.status().await?["exact"].take()];
    all.push(cluster.module.snapshot().await?["exact"].take());
    for member in &cluster.members {
        all.push(member.snapshot().await?["exact"].take());
    }
    Ok(all)
}

/// Spreads the attempts over all members at once, and returns how many were admitted.
async fn burst(cluster: &Cluster, rule: &'static str) -> Result<usize, AnyError> {
    let mut channels = Vec::new();
    let proxies = [cluster.nginx.listener, cluster.module.envoy.listener];
    for member in &cluster.members {
        channels.push(connect(member).await?);
    }
    let mut attempts = JoinSet::new();
    for at in (0..MEMBERS).cycle().take(ATTEMPTS) {
        let channel = channels.get(at).cloned();
        attempts.spawn(async move {
            Ok::<_, AnyError>(match channel {
                Some(channel) => charge(channel, "edge", &[(rule, "ann")], 1).await?.code == OK,
                None => {
                    http::get(proxies[at % 2], &format!("/{rule}?user=ann"), &[])
                        .await?
                        .status
                        == 200
                }
            })
        });
    }
    let results = attempts.join_all().await.into_iter();
    results.map(|admitted| admitted.map(usize::from)).sum()
}
