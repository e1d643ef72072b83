//! Times `check_async` and `finish` under each domain of a policy, with a tenth of new clients.

use std::time::Instant;

use gabion::{Builder, Limiter};

use crate::{ROUNDS, median};

const REQUESTS: usize = 2_000;

/// The nanoseconds per request in one round. Every request must be allowed.
async fn time(limiter: &Limiter, domain: &str, round: usize) -> f64 {
    let visits = Vec::from_iter((0..REQUESTS).map(|n| {
        let user = if n % 10 == 0 { round * REQUESTS + n } else { n };
        [
            ("key", user.to_string()),
            ("path", format!("/{domain}/r{}/x", n % 100)),
            ("method", "GET".to_owned()),
            ("host", "localhost".to_owned()),
            ("peer", "127.0.0.1".to_owned()),
            ("forwarded", format!("198.51.{}.{}", user / 256, user % 256)),
        ]
    }));
    let started = Instant::now();
    for visit in &visits {
        let admission = limiter.check_async(visit).await;
        assert!(admission.is_allowed(), "{domain}");
        admission.finish(200);
    }
    started.elapsed().as_secs_f64() * 1e9 / REQUESTS as f64
}

/// Prints the median of each domain on a line. The domains take turns, so that a change of load
/// affects them all.
pub(crate) fn run(policy: &str, domains: &[String]) -> Result<(), gabion::Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    let mut limiters = Vec::new();
    for domain in domains {
        limiters.push(Builder::from_file(policy)?.domain(domain).build()?);
    }
    let mut times = vec![Vec::new(); domains.len()];
    for round in 0..ROUNDS {
        for ((limiter, domain), times) in limiters.iter().zip(domains).zip(&mut times) {
            times.push(runtime.block_on(time(limiter, domain, round)));
        }
    }
    for times in times {
        println!("{:.1}", median(times));
    }
    Ok(())
}
