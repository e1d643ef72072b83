//! Times `Limiter::check_key` beside governor's keyed `check_key`, over 10,000 string keys.
//!
//! Prints one line per case: its threads, its algorithm, and both medians in nanoseconds per check.
//! Given a policy file, it times the tower layer instead, or the domains that follow the file.
#![forbid(unsafe_code)]

mod domains;
mod layer;

use std::hint::black_box;
use std::num::NonZeroU32;
use std::time::Instant;

use gabion::Limiter;
use governor::{Quota, RateLimiter};

const KEYS: usize = 10_000;
const CHECKS: usize = 500_000;
const ROUNDS: usize = 21;

/// The nanoseconds per check on each thread. Every check must be allowed.
fn time(keys: &[String], threads: usize, check: &(impl Fn(&String) -> bool + Sync)) -> f64 {
    let started = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let keys = keys.iter().cycle().skip(thread * KEYS / threads);
            scope.spawn(|| assert!(keys.take(CHECKS).all(|key| check(black_box(key)))));
        }
    });
    started.elapsed().as_secs_f64() * 1e9 / CHECKS as f64
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

fn main() -> Result<(), gabion::Error> {
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [] => {}
        [policy] => return layer::run(policy),
        [policy, names @ ..] => return domains::run(policy, names),
    }
    let keys = Vec::from_iter((0..KEYS).map(|key| format!("user-{key}")));
    let rule = "name: a, domain: d, descriptors: [{key: key}], rate: 100000r/s, burst: 100000";
    for threads in [1, 2] {
        let bucket = Limiter::builder(format!("limits: [{{{rule}}}]")).build()?;
        for (name, ours) in [
            ("window", Limiter::per_key("100000r/s")?),
            ("bucket", bucket),
        ] {
            let rate = NonZeroU32::new(100_000).expect("not zero");
            let theirs = RateLimiter::keyed(Quota::per_second(rate));
            // The two take turns, so that a change of load affects both.
            let round = |_| {
                let ours = time(&keys, threads, &|key| ours.check_key(key).is_allowed());
                (
                    ours,
                    time(&keys, threads, &|key| theirs.check_key(key).is_ok()),
                )
            };
            let (ours, theirs) = (0..ROUNDS).map(round).unzip();
            println!("{threads} {name} {:.1} {:.1}", median(ours), median(theirs));
        }
    }
    Ok(())
}
