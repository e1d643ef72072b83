//! Prints everything that Gabion decides about drawn policies and requests. It uses only released
//! items, so two releases must print the same.
//!
//! Usage: `transcript SEEDS`.
#![forbid(unsafe_code)]

mod decisions;
mod draw;
mod selection;

use draw::Draw;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let seeds: u64 = std::env::args().nth(1).ok_or("give a number")?.parse()?;
    for seed in 0..seeds {
        let mut draw = Draw::new(seed);
        let policy = draw.policy();
        println!("seed {seed}\n{policy}");
        if let Err(why) = selection::print(&mut draw, &policy) {
            println!("refused: {why}");
            continue;
        }
        println!("accepted");
        decisions::print(&mut draw, &policy)?;
    }
    Ok(())
}
