//! Floods one gossip port in the lab with invalid datagrams for a fixed time.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use gabion_loader::mix::SplitMix64;

use crate::LabError;

/// Datagrams sent between two reads of the clock.
const BURST: u64 = 50;
/// Largest datagram of the storm.
const BYTES_MAX: u64 = 1_400;

/// Random bytes of random length; a third of them begin like a real frame, when there is one.
fn garbage(random: &mut SplitMix64, real: Option<&[u8]>, buf: &mut [u8]) -> usize {
    let length = usize::try_from(1 + random.below(BYTES_MAX)).unwrap_or(1);
    for chunk in buf[..length].chunks_mut(8) {
        let bytes = random.next_u64().to_le_bytes();
        chunk.copy_from_slice(&bytes[..chunk.len()]);
    }
    if let (Some(real), 0) = (real, random.below(3)) {
        let head = real.len().min(length).min(16);
        buf[..head].copy_from_slice(&real[..head]);
    }
    length
}

/// Sends garbage to `to`, blocking the thread. Returns the number of datagrams and the time taken.
pub fn blow(
    to: SocketAddr,
    per_s: u64,
    length: Duration,
    seed: u64,
    real: Option<&[u8]>,
) -> Result<(u64, Duration), LabError> {
    let socket = UdpSocket::bind((crate::net::LAB_ADDRESS, 0))?;
    let mut random = SplitMix64::new(seed);
    let mut buf = [0u8; 1_408];
    let start = Instant::now();
    let mut sent = 0;
    while start.elapsed() < length {
        let due = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX) * per_s / 1_000;
        if sent >= due {
            // Ahead of schedule; this sleep sets the rate.
            std::thread::sleep(Duration::from_micros(500));
            continue;
        }
        for _ in 0..BURST.min(due - sent) {
            let n = garbage(&mut random, real, &mut buf);
            // Drops by the kernel are expected in a flood.
            let _ = socket.send_to(&buf[..n], to);
            sent += 1;
        }
    }
    Ok((sent, start.elapsed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_has_every_length_and_follows_from_its_seed() {
        println!("seed 9");
        let real = [7u8; 40];
        let draw = || {
            let (mut random, mut buf) = (SplitMix64::new(9), [0u8; 1_408]);
            (0..500)
                .map(|_| {
                    let n = garbage(&mut random, Some(&real), &mut buf);
                    buf[..n].to_vec()
                })
                .collect::<Vec<_>>()
        };
        let all = draw();
        assert_eq!(all, draw());
        assert!(all.iter().any(|one| one.len() < 60) && all.iter().any(|one| one.len() > 1_300));
        let like_real = all.iter().filter(|one| one.starts_with(&[7; 8])).count();
        assert!((100..250).contains(&like_real), "{like_real}");
    }
}
