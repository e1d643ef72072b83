//! Prints 20 snapshots of every preset as JSON lines. `tests/trace.mjs` prints the same from the
//! WebAssembly module, and `tools/simulator --check` compares them.
//!
//!     cargo run -p gabion-wasm --example trace
#![allow(clippy::unwrap_used)] // a tool for tests

use gabion_wasm::presets::PRESETS;
use gabion_wasm::session::Session;
use serde_json::json;

const SNAPSHOTS: u64 = 20;

fn main() {
    for (id, text) in PRESETS {
        let mut session = Session::new(text).unwrap();
        let end_ns = session.about().end_ns;
        for snapshot in 1..=SNAPSHOTS {
            session.live().seek(end_ns / SNAPSHOTS * snapshot, 0);
            let line = json!({
                "id": id,
                "cluster": session.cluster(),
                "members": session.members(),
                "verdicts": session.verdicts(),
                "merges": session.merges().len(),
                "frames": session.frames(),
                "trace": session.trace(),
            });
            println!("{line}");
        }
    }
}
