//! The traffic of `--keep`, which gives the console something to show: shoppers at three members,
//! a password guesser, and a scraper that only nginx serves and that stays within its limit.

use std::convert::Infallible;
use std::time::Duration;

use gabion_loader::mix::SplitMix64;
use gabion_loader::rls::charge;
use gabion_testkit::http;
use tokio::time::MissedTickBehavior;

use crate::AnyError;
use crate::cluster::Cluster;
use crate::measure::connect;

const TICKS_PER_S: u32 = 48;
const SHOPPERS: u64 = 250;
const SCRAPER: &str = "203.0.113.66";
/// The guesser tries each of these for a while, once a second.
const ACCOUNTS: [&str; 6] = ["admin", "root", "ann", "support", "billing", "test"];
const SECONDS_PER_ACCOUNT: u32 = 20;

/// Runs until a member fails.
pub(crate) async fn run(cluster: &Cluster, seed: u64) -> Result<Infallible, AnyError> {
    let nginx = cluster.nginx.listener;
    let envoy = cluster.module.envoy.listener;
    let gabiond = connect(&cluster.members[0]).await?;
    let send = async |proxy, path: &str, client: &str| {
        http::get(proxy, path, &[("x-client", client)]).await
    };
    let mut rng = SplitMix64::new(seed);
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / TICKS_PER_S);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut tick = 0_u32;
    loop {
        ticks.tick().await;
        tick = tick.wrapping_add(1);
        let second = tick / TICKS_PER_S;
        // The shoppers come in waves, and a few of them are much busier than the rest.
        if rng.unit() < 0.7 + 0.3 * (f64::from(second) / 4.0).sin() {
            let busier = 1 + rng.below(SHOPPERS);
            let busiest = 1 + rng.below(busier);
            let client = format!("198.51.100.{}", 1 + rng.below(busiest));
            let (path, key) = match rng.unit() < 0.6 {
                true => ("/shop", "client"),
                false => ("/search", "searcher"),
            };
            match rng.below(3) {
                0 => _ = send(nginx, path, &client).await?,
                1 => _ = send(envoy, path, &client).await?,
                _ => _ = charge(gabiond.clone(), "edge", &[(key, &client)], 1).await?,
            }
        }
        if tick.is_multiple_of(4) {
            send(nginx, "/shop", SCRAPER).await?;
        }
        if tick.is_multiple_of(TICKS_PER_S) {
            let account = ACCOUNTS[(second / SECONDS_PER_ACCOUNT) as usize % ACCOUNTS.len()];
            charge(gabiond.clone(), "edge", &[("account", account)], 1).await?;
        }
    }
}
