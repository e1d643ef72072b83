//! The simulator's interface for the browser.
//!
//! It accepts runs and commands as JSON and rules as text, and returns records as flat arrays of
//! numbers. All simulation happens in `gabion-sim`, so a run gives the same numbers in a browser as
//! natively. Invalid input is rejected with its position, and changes nothing.
//!
//! Only [`face`] uses JavaScript bindings; the rest is tested natively. See
//! `docs/dev/browser-simulator.md` for the build and `web/src/bridge.d.ts` for the record formats.
#![forbid(unsafe_code)]

pub mod error;
pub mod face;
pub mod limits;
pub mod presets;
pub mod rules;
pub mod run;
pub mod session;
pub mod snapshot;
